"""Faults planted in the arithmetic of the outer loop: the golden comparison must see each of them."""

from pathlib import Path

import pytest

from tests.golden.compare import Mismatch
from tests.golden.island import Case, Plan
from tests.golden.memory_run import MemoryRun
from tests.golden.turns import Stuck
from tests.helpers.codec_forms import by_torch
from tests.helpers.mutations import Fault, plant
from torchtitan_diloco.island import parameters
from torchtitan_diloco.outer import delta, fragments, quorum, slots, state
from torchtitan_diloco.outer.merge import weighted_mean
from torchtitan_diloco.outer.optim import schedule, sgd
from torchtitan_diloco.semi_sync import counters, loop_state, session
from torchtitan_diloco.semi_sync.methods import diloco

# Three islands, since of two the sum is the same in either order; unequal windows and batches.
PLANS = [Plan(3, 9, rows=2), Plan(2, 6, rows=3), Plan(4, 12, rows=1)]
LONG_PLANS = [Plan(6, 19, rows=2), Plan(8, 25, rows=3), Plan(7, 22, rows=1)]


PLAIN = Case()
LOCAL_SGD = Case("local_sgd")
FALLING = Case(schedule="cosine")
STREAMING = Case(fragments=3, overlap=1)
QUARTER = Case(fragments=2, overlap=1, alpha=0.25)
SEVERAL = Case(fragments=3, overlap=4)
FIRST_APPLY = """        step = self.apply(step, at_once)
        while loop.next_slot <"""
SEND_FIRST = """        while loop.next_slot < loop.clock.reached(step) and not self.syncs.withdrawn:
            self.send(loop.next_slot)
            loop.next_slot += 1
        step = self.apply(step, at_once)
        while loop.next_slot <"""

FAULTS = [
    Fault("sign of the delta", delta, "torch.sub(start[place], values, ", "torch.sub(values, start[place], ", PLAIN),
    Fault("sign of the update", sgd,
          "torch.sub(anchor, delta, out=delta)", "torch.add(anchor, delta, out=delta)", PLAIN),
    Fault("momentum taken on the delta too", sgd, "momentum += delta", "momentum += delta * self.momentum", PLAIN),
    Fault("lr inside the momentum", sgd, "momentum += delta", "momentum += delta * self.lr", PLAIN),
    Fault("nesterov off", sgd, "            if self.nesterov:", "            if False:", PLAIN),
    Fault("nesterov without its delta", sgd, "                delta += scratch",
          "                delta.copy_(scratch)", PLAIN),
    Fault("nesterov with the old momentum", sgd, "torch.mul(momentum, decay, out=scratch)",
          "scratch.zero_() if old is None else torch.mul(old, decay, out=scratch)", PLAIN),
    Fault("lr applied twice", sgd, "delta *= number(self.lr, delta.dtype)", "delta *= self.lr * self.lr", PLAIN),
    Fault("constants not rounded to float32", sgd, "delta *= number(self.lr, delta.dtype)",
          "delta.copy_((delta.double() * self.lr).float())", PLAIN),
    Fault("momentum without its history", sgd, "torch.mul(old, decay, out=momentum)",
          "momentum.zero_()", PLAIN),
    Fault("a schedule that is a slot late", slots, "min(1.0, self._way(slot) / ", "min(1.0, self._way(slot + 1) / ", FALLING),
    Fault("a schedule that falls to nothing", schedule, "self.least + (1.0 - self.least) * left", "left", FALLING),
    Fault("lr of local SGD", sgd, "delta *= number(self.lr, delta.dtype)", "delta *= self.lr / 2", LOCAL_SGD),
    Fault("the last piece left out", state, "range(len(tiles))", "range(len(tiles) - 1)", PLAIN),
    Fault("divisor", quorum, "value / total", "value / len(raw)", PLAIN),
    Fault("sum instead of mean", quorum, "value / total", "1.0", LOCAL_SGD),
    Fault("weights swapped", weighted_mean, "    shares = weights_of(ordered, kind)",
          "    shares = weights_of(ordered, kind)[::-1]", PLAIN),
    Fault("tokens instead of tokens squared over steps", quorum, "tokens * tokens / steps if", "float(tokens) if",
          PLAIN),
    Fault("steps in the wrong place", quorum, "tokens * tokens / steps if", "tokens * steps if", PLAIN),
    Fault("tokens where steps were asked for", quorum, "[float(steps) for steps, _ in counts]",
          "[float(tokens) for _, tokens in counts]", Case(weight="steps")),
    Fault("equal weights by steps", quorum, "[1.0 if steps else 0.0 for steps, _ in counts]",
          "[float(steps) for steps, _ in counts]", Case(weight="equal")),
    Fault("order of the islands", weighted_mean, "key=lambda c: c.island)", "key=lambda c: -c.island)", PLAIN),
    Fault("an island left out", weighted_mean, "for contribution in ordered], shares,",
          "for contribution in ordered[:-1]], shares[:-1],", PLAIN),
    Fault("stale anchor", state, "anchor=advance.anchor", "anchor=old.anchor", PLAIN),
    Fault("momentum not kept", state, "momentum=advance.momentum", "momentum=None", PLAIN),
    Fault("momentum one slot late", state, "momentum=advance.momentum", "momentum=old.momentum", PLAIN),
    Fault("digest of the old anchor", state, "of_anchor.checksum.digest()", "state.digest", PLAIN),
    Fault("version not counted", state, "version=old.version + 1", "version=old.version", PLAIN),
    Fault("lineage without its history", state, "link(old.lineage, slot", 'link("", slot', PLAIN),
    Fault("committed tokens not added up", state, "tokens=old.tokens + tokens", "tokens=tokens", PLAIN),
    Fault("an island wrongly without a vote", quorum, "header.steps > 0", "header.steps > 2", PLAIN),
    Fault("order of the tensors", fragments, "in sorted(rows, key=lambda r: (r[0].name, r[1])):", "in rows:", PLAIN),
    # What only shows with several fragments, overlap and mixing.
    Fault("momentum of another fragment", state,
          "self.storage, optimizer, state)",
          "self.storage, optimizer, replace(state, momentum=None if "
          "(m := self.states[fragment - 1].momentum) is None else m.repeat(9)[: self.fragments[fragment].numel]))",
          STREAMING),
    Fault("lineage of another fragment", state, "link(old.lineage, slot", "link(self.states[0].lineage, slot", STREAMING),
    Fault("fragments in another order", slots, "return slot % self.fragments",
          "return self.fragments - 1 - slot % self.fragments", STREAMING),
    Fault("a slot due one step early", slots, "step * self.fragments * self.sync_every // every",
          "(step + 1) * self.fragments * self.sync_every // every", STREAMING),
    Fault("a slot due one step late", slots, "step * self.fragments * self.sync_every // every",
          "(step - 1) * self.fragments * self.sync_every // every", STREAMING),
    Fault("fewer slots at the end", slots, "self.slots if step >= last", "self._regular + 1 if step >= last", STREAMING),
    Fault("applied one step early", diloco, "loop.clock.due(slot) + self.setup.config.overlap",
          "loop.clock.due(slot) + self.setup.config.overlap - 1", STREAMING),
    Fault("applied one step late", diloco, "loop.clock.due(slot) + self.setup.config.overlap",
          "loop.clock.due(slot) + self.setup.config.overlap + 1", STREAMING),
    Fault("applied after sending", diloco, FIRST_APPLY, SEND_FIRST, STREAMING),
    Fault("only one result applied", diloco, "while loop.flights:", "for _ in loop.flights[:1]:", SEVERAL),
    Fault("counters of the fragment not restarted", loop_state, "self.counters.reset(index)", "pass", STREAMING),
    Fault("counters of all fragments restarted", counters, "self.steps[index] = 0",
          "self.steps = [0] * len(self.steps)", STREAMING),
    Fault("counters restarted at the send", loop_state, "self.counters.reset(index)",
          "self.counters.steps[index] = self.setup.config.overlap", STREAMING),
    Fault("delta from the anchor of another fragment", diloco, "PseudoGradient(fragment, anchor, local())",
          "PseudoGradient(fragment, anchor.roll(1), local())", STREAMING),
    Fault("base version stale", session, '"version": state.version,',
          '"version": state.version - (self._setup.island == 1),', STREAMING),
    Fault("anchor of another fragment scattered", loop_state, "return self.outer.states[index].anchor if",
          "return self.outer.states[index - 1].anchor.repeat(9)[: self.fragments[index].numel] if", STREAMING),
    Fault("alpha swapped", parameters, "* alpha + values * (1.0 - alpha)", "* (1.0 - alpha) + values * alpha", QUARTER),
    Fault("alpha as one rounding", parameters, "values = held.float() * alpha + values * (1.0 - alpha)",
          "values = torch.lerp(values, held.float(), alpha)", QUARTER),
    Fault("alpha left out", parameters, "distribute(fragment, flat), alpha)", "distribute(fragment, flat))", QUARTER),
    Fault("rows of another range", parameters, "part.relative_to(box)",
          "part.relative_to(part)", STREAMING),
]  # fmt: skip


def run_of(case: Case) -> MemoryRun:
    return MemoryRun(case, PLANS if case.fragments == 1 else LONG_PLANS)


@pytest.mark.sample(4)
@pytest.mark.parametrize("case", sorted({fault.case for fault in FAULTS}, key=repr), ids=repr)
def test_without_a_fault_the_comparison_passes(case: Case, tmp_path: Path):
    assert len(run_of(case).check(tmp_path)) >= 3


@pytest.mark.release
@pytest.mark.parametrize("fault", FAULTS, ids=str)
def test_planted_fault_is_seen(fault: Fault[Case], tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    by_torch(monkeypatch)  # whose code it may be planted in
    plant(fault, monkeypatch)
    with pytest.raises((Mismatch, Stuck)):
        run_of(fault.case).check(tmp_path)
