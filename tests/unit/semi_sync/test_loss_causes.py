"""The cause under which a joining island books the progress that it no longer holds."""

from types import SimpleNamespace

import pytest

from torchtitan_diloco.outer.history.rollback import Rollback
from torchtitan_diloco.semi_sync.data.token_account import TokenAccount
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
