"""The mutation tests run only in the full tier, so check here that the source they change is still there."""

import inspect

from tests.exhaustive.golden import test_golden_codec_mutations, test_golden_mutations, test_golden_owners
from tests.helpers import codec_faults
from tests.helpers.mutations import Fault


def test_every_mutation_finds_its_place():
    modules = (codec_faults, test_golden_codec_mutations, test_golden_mutations, test_golden_owners)
    lists = [value for module in modules for value in vars(module).values() if isinstance(value, list)]
    faults = [each for values in lists for each in values if isinstance(each, Fault)]
    assert len(faults) > 100
    assert [str(each) for each in faults if inspect.getsource(each.module).count(each.place) != 1] == []
