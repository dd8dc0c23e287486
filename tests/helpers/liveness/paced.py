"""Gloo campaigns of sites that keep pace, at speeds that differ and change."""

from collections import Counter
from dataclasses import replace
from unittest import mock

from tests.helpers.liveness.campaign import Campaign
from tests.helpers.liveness.lighthouse import STEP_S
from tests.helpers.liveness.stalls import is_predecessor
from torchtitan_diloco.exchange.peer import protocol
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.methods.diloco import DiLoCo

SHAPES = ((1, 0), (1, 2), (2, 2), (4, 0), (4, 1), (4, 3))
"""Fragments and overlap."""
SLOWNESS = (0.4, 0.4, 0.5, 0.7, 1, 1.3, 2, 4)
"""Step times in units of ``STEP_S``. The longest step outlasts a sync interval of the shortest."""


class PacedCampaign(Campaign):
    """``shape`` has further [semi_sync] settings."""

    def __init__(self, stack, folder, rng, islands, tokens, shape=None, **lighthouse):
        super().__init__(stack, folder, rng, 0, tokens, **lighthouse)
        self._checked_ends = set()
        shape = shape or dict(zip(("fragments", "overlap"), rng.choice(SHAPES), strict=True))
        self.config = self.configure(replace(self.config, num_islands=islands, **{"keep_pace": True} | shape))
        self.log = [f"{islands} islands, {shape}"]
        for _ in range(islands):
            self.add_site()
        self.merged = {}  # by fragment and lineage: the tokens of each participant
        self.counted = Counter()  # by island; a kill can end a step before the method counts it
        self._last_position = 0  # in the schedule, after the latest step of any island
        count = DiLoCo.count
        self._offered = offered = {}  # by island and slot
        transfer, commit = protocol.first_transfer, OuterState.commit

        def observe_step(method, step, tokens):
            self.counted[method.setup.island] += tokens
            count(method, step, tokens)
            self._last_position = method.schedule_step(step)

        def observe_transfer(offer, island, merge):
            offered[island, offer.slot] = offer.header.tokens
            return transfer(offer, island, merge)

        def observe_commit(state, slot, index, advance, participants, *arguments):
            after = commit(state, slot, index, advance, participants, *arguments)
            tokens = {i: offered[i, slot] for i in participants if (i, slot) in offered}
            if is_predecessor():  # it counts in no account, and an island that joins may take it all the same
                self.merged.setdefault((index, after.lineage), {})
            else:
                self.merged[index, after.lineage] = tokens | self.merged.get((index, after.lineage), {})
            return after

        stack.enter_context(mock.patch.object(DiLoCo, "count", observe_step))
        stack.enter_context(mock.patch.object(protocol, "first_transfer", observe_transfer))
        stack.enter_context(mock.patch.object(OuterState, "commit", observe_commit))

    def configure(self, config):
        """Return the [semi_sync] of all sites."""
        return replace(config, apply="overwrite")

    def forget_account(self, island):
        """Expect an island's account to begin again, as it does in an empty folder."""
        self.counted[island] = 0
        for tokens in self.merged.values():
            tokens.pop(island, None)
        for key in [key for key in self._offered if key[0] == island]:
            del self._offered[key]

    def search(self, faults):
        self._change_speeds()
        super().search(faults)

    def _change_speeds(self):
        for site in self.sites:
            site.step_s = STEP_S * self.rng.choice(SLOWNESS)
        self.note(f"steps of {[site.step_s for site in self.sites]} s")
        self.clock.at(self.clock.now + self.rng.uniform(30, 400), self._change_speeds)

    def account_error(self, site, index):
        """Return the tokens by which a site's account of a fragment may differ from its merges."""
        return 0

    def may_lose_outage(self, site):
        return False

    def latest_end(self, site):
        """Slots lag behind the steps in an outage. The final ones must then merge the steps past the run's last."""
        loop = site.method.loop
        lost_steps = loop.token_account.counts().lost.get("run_ended", 0) / site.learner.batch_size
        if loop.activity and (lost_steps <= self.config.sync_every or self.may_lose_outage(site)):
            return max(site.method.last_step(), loop.activity.outage.passed)
        return site.method.last_step()

    def require_final_model(self):
        """Also require that the finished sites' accounts are exact, and that their schedules have ended."""
        super().require_final_model()
        ends = set()
        for site in self.finished_sites():
            method = site.method
            # An island that joins or is rolled back just before a budget's end takes a step number before that end is known.
            # A later job that is rolled back to a final checkpoint no longer knows the outage that explains its step.
            if (end := (method.last_step(), site.step)) not in self._checked_ends:
                assert method.last_step() <= site.step <= self.latest_end(site) + self.config.sync_every
                ends.add(end)
            # The last steps expect the tokens of sites that may yet stop before the final slots, and so never merge them.
            assert max(method.schedule_step(site.step), self._last_position) >= 0.95 * site.steps
            counts = method.loop.token_account.counts()
            assert (
                counts.merged + sum(counts.lost.values()) == counts.trained == self.counted[site.island.id]
            ), (counts, self.counted)
            for index, held in enumerate(site.saved_state["fragments"]):
                lineage, merged = held["lineage"], 0
                for _ in range(held["version"]):
                    merged += self.merged[index, lineage].get(site.island.id, 0)
                    lineage, _ = self.commits[index, lineage]
                error = abs(method.loop.token_account.fragments[index].merged - merged)
                assert error <= self.account_error(site, index), (
                    f"island {site.island.id} miscounts {error} tokens"
                )
        self._checked_ends |= ends
