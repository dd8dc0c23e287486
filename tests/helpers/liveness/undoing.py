"""An operator's rollbacks in a search, and what must hold after them, whether the run uses a Lighthouse or a hub."""

import random
from dataclasses import dataclass
from unittest import mock

from tests.helpers.liveness.stored import observe_commands
from torchtitan_diloco.net.hub_commands import RollbackRequest
from torchtitan_diloco.outer.description import agreed_in
from torchtitan_diloco.outer.history.in_effect import requests_of
from torchtitan_diloco.outer.history.rollback import Rollback, generation_of, is_discarded, rollbacks_of
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.live_config import LiveConfig
from torchtitan_diloco.store.amendment_requests import ask, take_back
from torchtitan_diloco.store.rollbacks import newest_request
from torchtitan_diloco.workflows.run.rollback import LocalRollback


def withdraw_only_loaded_requests(monkeypatch):
    """A rollback undid only the amendments of the checkpoint that a site had loaded."""
    for name in ("store.amendment_requests", "store.rollbacks", "semi_sync.live_config"):
        monkeypatch.setattr(f"torchtitan_diloco.{name}.note_offered", lambda *_: None)

    def roll_back(config, agreed, rollbacks):
        for name in requests_of(config.agreed).keys() - requests_of(agreed).keys():
            take_back(config._trace.folder.parent, name)

    monkeypatch.setattr(LiveConfig, "roll_back", roll_back)


@dataclass
class Undo:
    """A rollback that the operator has asked for.

    Attributes:
        site: The one in whose folder it was requested; None at a hub.
        kept, undone: The ids of the amendments in its target, and of the others that any island had applied.
        told_at: When the Lighthouse or the hub first had it.
    """

    rollback: Rollback
    site: object
    kept: set
    undone: set
    told_at: float | None = None


class Undoing:
    """A part of a search whose sites are ``StoredSite``s.

    Attributes:
        undos: Those of the latest run, oldest first.
        undo_rng: Separate from ``rng``, so that a seed's faults do not depend on these draws.
    """

    def observe_undoing(self, stack):
        self.undo_rng = random.Random(str(self.rng.getstate()))
        self.undos, self.applied = [], set()
        self.command_s = self.undo_rng.choice([1.0, 20.0, 90.0])
        self.published = observe_commands(stack, self.clock, lambda: self.command_s)
        self._syncs = {}  # by fragment and lineage: the parent's lineage, the slot, and the generations that have made it
        commit, follow = OuterState.commit, LiveConfig.follow

        def observe_commit(state, slot, index, *arguments):
            parent = state.states[index].lineage
            after = commit(state, slot, index, *arguments)
            self._syncs.setdefault((index, after.lineage), (parent, slot, set()))[2].add(state.generation)
            return after

        def observe_follow(config, agreed):
            self.applied |= requests_of(agreed).keys()
            follow(config, agreed)

        stack.enter_context(mock.patch.object(OuterState, "commit", observe_commit))
        stack.enter_context(mock.patch.object(LiveConfig, "follow", observe_follow))

    def forget_undos(self):
        self.undos, self.applied = [], set()
        self.published.clear()

    @property
    def generation(self):
        """The one that the final model must have."""
        return self.undos[-1].rollback.generation if self.undos else 0

    def ask_for(self, site, request):
        ask(site.home, f"{self.clock.now:017.6f}-{self.undo_rng.getrandbits(32):08x}", request)

    def roll_back_at(self, site):
        """Run `rollback` with the site's folder and any step that it lists. Return whether there is one."""
        if not (site.home / "events.jsonl").exists():
            return False
        command = LocalRollback(site.folder)
        if not (targets := command.history().targets):
            return False
        step = self.undo_rng.choice(targets).step
        self.note(f"island {site.island.id} is rolled back to step {step}")
        command.roll_back(RollbackRequest(step))
        self.note_undo(newest_request(site.folder).outer, site)
        return True

    def note_undo(self, state, site):
        kept = set(requests_of(agreed_in(state)))
        self.undos.append(Undo(rollbacks_of(state)[-1], site, kept, self.applied - kept))

    def note_told(self, generation):
        for undo in self.undos:
            if undo.told_at is None and undo.rollback.generation == generation:
                undo.told_at = self.clock.now

    def lose_requests(self, site):
        """Forget a rollback that was purged with its site's folder before anybody else had heard of it."""
        self.undos = [undo for undo in self.undos if undo.site is not site or undo.told_at is not None]

    def require_undone(self, state):
        """Require that a final state has no sync and no amendment that the latest rollback has discarded."""
        if not self.undos:
            return
        undo = self.undos[-1]
        for index, held in enumerate(state["fragments"]):
            lineage = held["lineage"]
            for _ in range(held["version"]):
                lineage, slot, generations = self._syncs[index, lineage]
                is_kept = slot < undo.rollback.slot or max(generations) >= undo.rollback.generation
                assert is_kept, f"the final model has the discarded sync of slot {slot}"
        assert generation_of(state) == undo.rollback.generation, "the final model lacks the rollback"
        returned = undo.undone & requests_of(agreed_in(state)).keys()
        assert not returned, f"the final model has the undone amendments {returned}"

    def require_no_discarded_publication(self):
        """A command that was started before the Lighthouse or the hub had the rollback cannot know of it."""
        for one in self.published:
            known = [u.rollback for u in self.undos if u.told_at is not None and u.told_at < one.started]
            assert not is_discarded(one.outer, known[-1:], one.step), (
                f"the discarded model of step {one.step} is published at {one.began:.0f} s"
            )

    def require_published_last(self, state):
        self.require_no_discarded_publication()
        last = self.published[-1].outer["fragments"] if self.published else None
        steps = [one.step for one in self.published]
        assert last == state["fragments"], f"the final model is not published last: {steps}"
