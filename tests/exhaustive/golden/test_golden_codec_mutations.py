"""Faults planted in the codecs, error feedback and their use: the golden comparison of whole runs must see each of them."""

from pathlib import Path

import pytest

from tests.golden.codec_runs import SHORT, WIDE, with_a_heal, with_a_listener, with_failures
from tests.golden.compare import Mismatch
from tests.golden.island import Case
from tests.golden.memory_run import MemoryRun
from tests.golden.turns import Stuck
from tests.helpers.codec_faults import CODEC_FAULTS
from tests.helpers.codec_forms import by_torch
from tests.helpers.mutations import Fault, plant
from torchtitan_diloco.net import outer_factory
from torchtitan_diloco.outer.codec import codec
from torchtitan_diloco.semi_sync import compression, streaming_gateway

RUNS = {
    **{
        name: MemoryRun(Case(wire=codec, fragments=2), SHORT)
        for name, codec in {"int8": "int8", "int4": "int4", "fp4": "fp4_e3m0"}.items()
    },
    "topk": MemoryRun(Case(wire="topk", feedback=True), WIDE),
    "sums": MemoryRun(Case(wire="int8"), WIDE),
    "int8 with noise": MemoryRun(Case(wire="int8", rounding="stochastic", fragments=2), SHORT),
    "fp4 with noise": MemoryRun(Case(wire="fp4_e3m0", rounding="stochastic", fragments=2), SHORT),
    "feedback": with_failures(Case(wire="int4", feedback=True, fragments=4, overlap=1)),
    "heal": with_a_heal(Case(wire="int4", feedback=True, fragments=4)),
    "listener": with_a_listener(Case(wire="int4", feedback=True, fragments=4, overlap=1, alpha=0.5)),
    "block": MemoryRun(Case(wire="int8", block=6), SHORT),
}
"""By what shows a fault. Those that need values no training makes are planted in tests/unit/outer only."""

USE = [
    Fault("encoded without the residual", compression, "self._feedback[fragment].propose(whole(delta), encoded, seed)",
          "self._encoders[fragment].encode(delta, encoded, seed)", "feedback"),
    Fault("residual moves whatever becomes of the slot", compression, "            if counted:", "            if True:",
          "feedback"),
    Fault("residual never settled", compression, "            if counted:", "            if False:", "feedback"),
    Fault("residual of another fragment moves", compression, "self._feedback[fragment].commit()",
          "self._feedback[fragment].commit(); self._feedback[fragment - 1].forget()", "feedback"),
    Fault("residual of a listener moves", streaming_gateway, "and self._setup.island in outcome.participants", "",
          "listener"),
    Fault("residual of one who contributes stays", streaming_gateway, "self._setup.island in outcome.participants",
          "self._setup.island not in outcome.participants", "feedback"),
    Fault("residual survives a heal", compression, "self._feedback[fragment].forget()", "pass", "heal"),
    Fault("all residuals forgotten at a heal", compression, "self._feedback[fragment].forget()",
          "[f.forget() for f in self._feedback]", "heal"),
    Fault("noise of another island", compression, "slot, fragment, self._island)", "slot, fragment, 0)", "int8 with noise"),
    Fault("noise of another fragment", compression, "slot, fragment, self._island)", "slot, 0, self._island)",
          "fp4 with noise"),
    Fault("noise of another slot", compression, "slot, fragment, self._island)", "slot + 1, fragment, self._island)",
          "int8 with noise"),
    Fault("noise of another run", compression, "noise_seed(self._run_id,", "noise_seed('',", "int8 with noise"),
    Fault("block of the settings not used", outer_factory, "block=config.block", "block=None", "block"),
    Fault("rounding of the settings not used", outer_factory, "density, rounding=config.rounding",
          "density, rounding=\"nearest\"", "int8 with noise"),
    Fault("weighted and added with one rounding less", codec,
          "decoded, factor)\n            (target.add_ if add else target.copy_)(scratch.decoded[:count])",
          "decoded, None if add else factor)\n"
          "            target.add_(scratch.decoded[:count], alpha=share) if add else target.copy_(scratch.decoded[:count])",
          "sums"),
]  # fmt: skip

FAULTS = [fault for fault in CODEC_FAULTS if fault.case in RUNS] + USE


@pytest.mark.sample(6)
@pytest.mark.parametrize("run", RUNS)
def test_without_a_fault_the_comparison_passes(run: str, tmp_path: Path) -> None:
    assert len(RUNS[run].check(tmp_path)) >= 2


@pytest.mark.release
@pytest.mark.parametrize("fault", FAULTS, ids=str)
def test_a_planted_fault_is_seen(fault: Fault[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    by_torch(monkeypatch)  # whose code it is planted in
    plant(fault, monkeypatch)
    with pytest.raises((Mismatch, Stuck)):
        RUNS[fault.case].check(tmp_path)
