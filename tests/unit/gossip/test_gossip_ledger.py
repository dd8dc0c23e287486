"""The audit of per-island ledgers after a restart."""

from dataclasses import replace

import pytest

from tests.helpers.gossip import H, config_of, islands_of
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.data.auditing.ledger import Ledger
from torchtitan_diloco.semi_sync.methods.gossip.data import FixedShards


class Feed:
    placed = False

    def __init__(self):
        self.at = {}

    def holds(self):
        return {"text": "0-1"}

    def describe(self):
        return {"seed": 0, "sources": {"text": {"path": "text", "samples": 100, "shards": 2}}}

    def positions(self):
        return dict(self.at)

    def assign(self, positions):
        self.at = dict(positions)


def train(folder, island, rounds):
    """Heal without a checkpoint, and read one sample per round."""
    feed, own = Feed(), folder / f"island-{island}"
    setup = replace(islands_of(config_of(2), H)[island].setup, feed=feed, ledger=Ledger(own, island))
    setup.trace.folder = own
    shards = FixedShards(setup)
    shards.enter(rounds[0], restored=False, healed=True)
    for round_ in rounds:
        feed.assign({name: at + 1 for name, at in feed.at.items()})
        shards.commit(round_, finite=True)
    setup.ledger.close()


@pytest.mark.parametrize("rejoins_at, consumed", [(0, 6), (2, 6), (5, 4)])
def test_an_island_rereads_only_the_rounds_that_the_run_has_lost(tmp_path, rejoins_at, consumed):
    train(tmp_path, 0, range(6))
    train(tmp_path, 1, range(3))
    train(tmp_path, 1, range(rejoins_at, 6))
    report = audit_run([tmp_path])
    assert report.ok and (report.epochs[0].consumed, report.epochs[0].lost) == (6 + consumed, 0)
