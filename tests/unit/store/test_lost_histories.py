"""`rollback`, `export` and the disk agree on the history that has lost against one with more tokens."""

from contextlib import closing

import pytest

from harness.events import events
from tests.unit.workflows.export.test_average import Site
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.observe.milestone_publishers import IslandPublisher
from torchtitan_diloco.outer.history import lineage
from torchtitan_diloco.outer.history.lineage import Takeover
from torchtitan_diloco.store.commit_marker import CommitMarker, write_marker
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.store.milestone_progress import MilestoneCommandProgress, ancestry
from torchtitan_diloco.store.milestones import MilestoneWriter, list_milestones
from torchtitan_diloco.store.outer_state import write_outer
from torchtitan_diloco.store.rollbacks import discard_lost, record_loss
from torchtitan_diloco.titan.checkpoint.milestones import IslandMilestones
from torchtitan_diloco.workflows.export.checkpoints import newest, stored_states
from torchtitan_diloco.workflows.run.rollback import LocalRollback


class Loser(Site):
    """Has the milestones 10 to 40 and the checkpoint 40. The run's history shares only the first 20 steps."""

    def __init__(self, run):
        super().__init__(run)
        self.saves = 0
        self.common = self.train(self.first, 2)
        self.own = self.train(self.common, 2, seed=100)
        self.save(self.own)

    def save(self, state):
        self.saves += 1
        folder = self.place / f"step-{5 * state.slot}"
        write_outer(folder, {"outer": state.describe(), "own": {"sync_every": [1, 1]}}, state.tensors())
        write_marker(
            folder, CommitMarker(step=5 * state.slot, number=self.saves, files={}, states=("model",))
        )

    def winner(self, *, is_overtaking=True):
        state = self.common.copy()
        state.takeovers = (Takeover(4, (2, 2), 1, is_automatic=True, is_overtaking=is_overtaking),)
        return self.train(state, 3, kept=False)

    def offered(self):
        """Return the steps that `rollback` and `export` can use."""
        found, kept = stored_states(self.run, load_config(self.run / "config.toml").config, None, hub=False)
        targets = LocalRollback(self.run).history().targets
        return sorted({one.step for one in targets}), sorted({one.step for one in (*found, *kept)})

    def on_disk(self):
        return sorted(str(path.relative_to(self.place)) for path in self.place.rglob("step-*"))


@pytest.fixture(params=[512, 1], ids=["within the trail", "beyond it"])
def site(tmp_path, monkeypatch, request):
    monkeypatch.setattr(lineage, "KEPT", request.param)
    return Loser(tmp_path)


def test_a_history_without_a_fork_keeps_everything(site):
    site.save(site.train(site.own, 2, kept=False))
    assert discard_lost(site.place) == []
    assert site.offered() == ([10, 20, 30, 40, 60],) * 2


def test_what_an_overtaking_has_cost_is_not_offered_and_then_deleted(site):
    site.save(site.winner())
    assert site.offered() == ([10, 20, 50],) * 2
    discard_lost(site.place)
    assert site.on_disk() == ["milestones/step-10", "milestones/step-20", "step-50"]


def test_any_other_lost_history_is_only_moved_aside(site):
    site.save(site.winner(is_overtaking=False))
    discard_lost(site.place)
    aside = ["discarded/0/step-40", "milestones/discarded/step-30", "milestones/discarded/step-40"]
    assert site.on_disk()[:3] == aside and site.offered() == ([10, 20, 50],) * 2


def test_a_site_that_never_meets_the_winner_can_still_export_its_last_model(site):
    fork = lineage.fork_at_takeover(site.own.describe(), site.winner().takeovers)
    record_loss(site.place.parent, site.own.describe(), fork)
    assert site.offered() == ([10, 20], [10, 20, 40])
    assert "has lost" in newest(site.run, load_config(site.run / "config.toml").config, None, None).caveat
    site.save(site.train(site.own, 1, kept=False))  # the winner's site was purged
    assert site.offered() == ([10, 20, 30, 40, 50],) * 2


def test_a_site_that_is_only_behind_the_winner_has_lost_nothing(site):
    assert lineage.fork_at_takeover(site.common.describe(), site.winner().takeovers) is None


def test_the_command_gets_no_lost_milestone_and_learns_which_ones_it_has_had(site):
    publisher = IslandPublisher(load_config(site.run / "config.toml").config, site.place.parent)
    had = MilestoneCommandProgress(begun={one.step: ancestry(one.outer) for one in publisher.usable()})
    assert not publisher.knows_history()
    site.save(winner := site.winner())
    assert publisher.knows_history() and [one.step for one in publisher.usable()] == [10, 20]
    assert had.discarded_steps(60, winner.describe()) == [30, 40]


def test_the_final_state_replaces_an_earlier_one_of_the_same_step(site):
    final = site.train(site.own, 1, kept=False)
    writer = MilestoneWriter(site.place / "milestones", interval=10, keep=0)
    writer.offer(50, lambda folder: site.write(folder, site.own))
    files, _, _ = site.write(site.place / "step-50", final)
    write_marker(site.place / "step-50", CommitMarker(step=50, number=9, files=files, states=("model",)))
    keeper = IslandMilestones(writer, lambda step: step, Trace(None, 0, ""))
    for _ in range(2):
        keeper.keep_final(50)
    assert list_milestones(writer.folder)[-1].outer["slot"] == final.slot
    assert len(list(writer.folder.glob("discarded/*"))) == 1


def test_a_job_after_the_end_repeats_that_the_publisher_was_absent(site):
    files, _, _ = site.write(site.place / "step-40", site.own)
    write_marker(site.place / "step-40", CommitMarker(step=40, number=9, files=files, states=("model",)))
    writer = MilestoneWriter(site.place / "milestones", interval=10, keep=0)
    with closing(Trace(site.place.parent, 0, "")) as trace:
        IslandMilestones(writer, lambda step: step, trace, publisher=1).keep_final(40)
    (alert,) = events(site.place.parent, "alert")
    assert "was not in the run at step 40" in alert["message"] and not events(site.place.parent, "milestone")
