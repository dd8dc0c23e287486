"""Reproduce a decoupled run by taking every timing decision from its event tape."""

from collections import defaultdict
from typing import Any

from packaging.version import Version

from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.exchange.decoupled import DecoupledTransport
from torchtitan_diloco.exchange.hub_client.follower import HubView
from torchtitan_diloco.exchange.hub_client.state_transfer import Replayed
from torchtitan_diloco.observe.reading import latest_event
from torchtitan_diloco.outer.history.amendments import Changes
from torchtitan_diloco.semi_sync.loop_state import LoopState
from torchtitan_diloco.semi_sync.methods.decoupled.gateway import Gateway, Plan
from torchtitan_diloco.semi_sync.session import POLL_S
from torchtitan_diloco.store.folder import RunPaths
from torchtitan_diloco.store.tape import read_tape


def _require_same_start(island: int, recorded: int, step: int) -> None:
    """Raise UserError unless the island starts at the step at which its tape does."""
    if step == recorded:
        return
    remedy = (
        "a replay cannot be resumed, so add --fresh"
        if step > recorded
        else "a run that an island joined late cannot be replayed. If the recorded run began from a checkpoint, give the "
        "replay the same checkpoint.initial_load_path"
    )
    raise UserError(
        f"--replay: the tape of island {island} begins at step {recorded}, but the island is at step {step}; {remedy}"
    )


def is_recorded_before_1_1(run: str, island: int) -> bool:
    """Return whether an island's tape is from a release that estimated the run's tokens at their mean rate."""
    start = latest_event(RunPaths(run).island(island).events, lambda event: event["event"] == "start")
    return start is not None and Version(start.get("package_version", "0")).release < (1, 1)


class ReplayGateway(Gateway):
    """Waits for each result at its recorded step and checks its digest. The threads are those of ``Gateway``."""

    gated = True

    def __init__(self, loop: LoopState, transport: DecoupledTransport, step: int) -> None:
        lines = read_tape(loop.setup.config.decoupled.replay, loop.setup.island)
        _require_same_start(loop.setup.island, lines[0]["step"], step)
        self._lines: dict[tuple[int, str], list[dict[str, Any]]] = defaultdict(list)
        for line in lines:
            self._lines[line["turn"], line["kind"]].append(line)
        self._taken = [
            line for line in lines if line["kind"] == "apply" and loop.setup.island in line["takers"]
        ]
        self._turns = lines[-1]["turn"]
        super().__init__(loop, transport, step)

    def _recorded(self, kind: str) -> list[dict[str, Any]]:
        return self._lines.get((self.tape.turn, kind), [])

    def plan(self, step: int) -> Plan | None:
        if self.tape.turn > self._turns:
            raise UserError("--replay: the tape has ended; use the recorded run's training.steps")
        applied = self._recorded("apply")
        if not applied or self.follower.allow(applied[-1]["slot"], POLL_S):
            return super().plan(step)
        if self.loop.setup.drain.is_set():
            raise Resumable("stopped during a replay")
        return None

    def must_wait(self, view: HubView, step: int, send: list[int]) -> bool:
        return bool(self._recorded("wait") or (self._waiting and not self._recorded("train")))

    def choose(self, view: HubView, step: int, overwrite: list[int]) -> tuple[int, list[int]]:
        target = next((line["to"] for line in self._recorded("jump")), step)
        return target, [line["fragment"] for line in self._recorded("send")]

    def amendments_for(self, slot: int) -> dict[str, Changes]:
        """Also propose the hub's own requests, with the delta that the adopting slot has consumed."""
        clock = self.loop.clock
        fragment = clock.fragment_of(slot)
        sent = next(line for line in self._recorded("send") if line["fragment"] == fragment)
        consumers = (
            line
            for line in self._taken
            if line["turn"] > sent["turn"] and clock.fragment_of(line["slot"]) == fragment
        )
        return dict(sent["asked"]) | dict(next(consumers, {}).get("asked", {}))

    def carries_outage(self, index: int, slot: int) -> bool:
        return any(line["fragment"] == index and line.get("is_carried") for line in self._recorded("send"))

    def choose_correction(self, scale: float) -> float:
        recorded = next((line["lr_scale"] for line in self._recorded("correct")), 0.0)
        return super().choose_correction(recorded)

    def record(self, replayed: Replayed, step: int) -> None:
        slot = replayed.outcome.slot
        digest = replayed.after.states[self.loop.clock.fragment_of(slot)].digest
        if not any((line["slot"], line["digest"]) == (slot, digest) for line in self._recorded("apply")):
            raise UserError(
                f"--replay: slot {slot} differs from the tape; use the recorded run's settings, debug.seed, ranks and "
                "hardware"
            )
        super().record(replayed, step)
