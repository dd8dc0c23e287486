"""Every key declares what `branch` does with it."""

from collections import Counter
from itertools import chain

from torchtitan_diloco.config.parsing.expansion import ISLAND_OUTPUTS
from torchtitan_diloco.config.schema.fields import keys, kinds
from torchtitan_diloco.workflows.init.branch.keys import KEYS, Treatment


def test_every_key_is_inherited_derived_or_left_out():
    """List a new key in workflows/init/branch/keys.py."""
    arrays = {key: kind.item.table for key, kind in keys().items() if kind.item and kind.item.table}
    in_arrays = (f"{key}.{name}" for key, table in arrays.items() for name in kinds(table))
    assert Counter(chain(*KEYS.values())) == Counter([*keys(), *in_arrays])


def test_no_output_folder_is_inherited():
    assert set(ISLAND_OUTPUTS).isdisjoint(KEYS[Treatment.INHERIT])
