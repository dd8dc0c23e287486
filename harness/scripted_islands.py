"""Islands that speak a decoupled hub's protocol over HTTP, but neither train nor keep an outer state."""

import time
from collections.abc import Sequence
from pathlib import Path

import torch

from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.exchange.hub_client.http import HubLink
from torchtitan_diloco.hub.core.recovery import apply_commit
from torchtitan_diloco.net.hub_messages import RunSpec, SlotRecord, key_of_state
from torchtitan_diloco.net.hub_protocol import Admit, Heartbeat, Join, PollLog
from torchtitan_diloco.net.rate_limit import TokenBucket
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.digest import digest
from torchtitan_diloco.outer.quorum import Header, Member
from torchtitan_diloco.outer.state import FragmentState, OuterStepResult

STREAMS = 8
STEP_S = 1.0
WAIT_S = 20


class ScriptedIsland:
    """Sends the same Gaussian delta in every round, and downloads every result without applying it."""

    def __init__(self, island: int, spec: RunSpec, url: str, credentials: Path) -> None:
        """``credentials`` is the island's folder from `hub init`."""
        self._island, self._spec = island, spec
        (ca_file,) = credentials.glob("*.pem")
        (token_file,) = credentials.glob("*.token")
        config = TransportConfig(kind="hub", urls=[url], ca_file=str(ca_file), token_file=str(token_file))
        self._link = HubLink(config, spec.run_id, Member(island, "a"), STREAMS, TokenBucket(0))
        self._state, self._step = spec.blank(), 0
        values = torch.randn(max(spec.sizes), generator=torch.Generator().manual_seed(island))
        self._payloads = []
        for plan in spec.merger().make_plans():
            self._payloads.append(torch.empty(plan.nbytes, dtype=torch.uint8))
            plan.encode(values[: plan.numel], self._payloads[-1])

    def join(self, anchors: Sequence[torch.Tensor]) -> None:
        self._state.states = [FragmentState(anchor, None, 0, digest(anchor)) for anchor in anchors]
        request = Join(self._spec.to_json(), 0, self._state.describe()).to_json()
        while (reply := self._link.ask("POST", "/join", request))["status"] != "take":
            for name, ranges in reply.get("missing", {}).items():
                tensor = self._state.tensors()[name].view(torch.uint8)
                self._link.put(f"/state/{name}", tensor, ranges, lambda _: None)
            time.sleep(0.05)
        self._link.ask("POST", "/admit", Admit(0).to_json())
        self.heartbeat()

    def heartbeat(self) -> None:
        self._link.beat(Heartbeat(self._step, self._state.slot, 0.0, STEP_S).to_json())

    def upload(self) -> None:
        """Submit a delta for the next slot."""
        slot, steps = self._state.slot, self._spec.clock().every(self._state.slot)
        fragment = slot % len(self._payloads)
        held, payload = self._state.states[fragment], self._payloads[fragment]
        header = Header(
            self._island, slot, fragment, held.version, held.digest, held.lineage, held.tokens, steps,
            steps * (self._island + 1), True, {f"a/{self._island}": slot + 1}, {}, {"a": "0-9"}, False,
        )  # fmt: skip
        missing = self._link.ask("POST", f"/slots/{slot}/header", header.to_json())["missing"]
        self._link.put(f"/slots/{slot}/payload", payload, missing, lambda _: None, of=payload.nbytes)

    def download(self) -> SlotRecord:
        """Report the step at which the next slot is due, and fetch its result."""
        self._step = self._spec.clock().due(self._state.slot)
        self.heartbeat()
        poll, entries = PollLog(key_of_state(self._state)).to_json(), []
        while not entries:
            entries = self._link.ask("POST", "/log", poll, wait_s=WAIT_S, wait=WAIT_S)["entries"]
            assert entries is not None, "the hub's history differs from the island's"
        record = SlotRecord.from_json(entries[0]["record"])
        assert record.status == "committed", record.reason
        self._link.get(entries[0]["at"], Upload(record.nbytes), lambda _: None)
        anchor, merged = record.digest.split()
        apply_commit(self._state, record, OuterStepResult(torch.empty(0), None, anchor, merged, True))
        return record

    def close(self) -> None:
        self._link.close()
