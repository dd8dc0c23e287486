"""The cause under which a joining island books the progress that it no longer holds."""

from types import SimpleNamespace

import pytest

from torchtitan_diloco.outer.history.rollback import Rollback
from torchtitan_diloco.semi_sync.data.token_account import HISTORY, MergeTotal, TokenAccount
from torchtitan_diloco.store.events import Trace


@pytest.mark.parametrize("generation, cause", [(1, "stop"), (2, "rollback")])
def test_purged_checkpoints_are_not_blamed_on_an_earlier_rollback(tmp_path, generation, cause):
    for latest in (1, generation):  # two jobs, both without a checkpoint
        trace = Trace(tmp_path, 0, "job")
        account = TokenAccount(trace, "run", [1])
        rollbacks = [Rollback(latest, 0, 0, "", (0,), {})]
        account.follow(SimpleNamespace(rollbacks=rollbacks, describe=lambda: {"fragments": []}))
        account.retain(0, 0, "rollback")
        account.open([0])
        account.train(100)
        account.close("drain")
        trace.close()
    assert account.counts().lost == {cause: 100}


def test_a_total_that_a_rollback_has_estimated_too_high_adds_no_trained_tokens():
    account = TokenAccount(Trace(None, 0, "job"), "run", [1])
    (fragment,) = account.fragments
    # The first three merges had a token each. Interpolation spreads those of the large fourth over them.
    fragment.history = [MergeTotal(4 + i, "known", 1000 + i) for i in range(HISTORY)]
    fragment.merged = trained = fragment.history[-1].merged
    account.train(trained)
    account.abandon([3])
    assert fragment.merged > 3
    account.open([trained - 3])  # a checkpoint holds all the rest
    assert (account.counts().trained, fragment.merged) == (trained, 3)
