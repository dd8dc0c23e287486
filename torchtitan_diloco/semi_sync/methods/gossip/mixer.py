"""The gateway's exchanges: Mix1, Mix2 and the final average. The calls block."""

import hashlib
import logging
from collections import Counter
from dataclasses import asdict
from functools import partial
from typing import Any

from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.errors import Resumable
from torchtitan_diloco.exchange.gossip.mailbox import Mailbox
from torchtitan_diloco.exchange.gossip.session import Average, Session
from torchtitan_diloco.outer.codec import make_codec
from torchtitan_diloco.outer.digest import digest
from torchtitan_diloco.outer.gossip import pair_of
from torchtitan_diloco.outer.outliers import DeltaReport
from torchtitan_diloco.outer.quorum import weights
from torchtitan_diloco.semi_sync.methods.gossip.data import Contents, mixed_contents
from torchtitan_diloco.semi_sync.methods.gossip.guard import (
    Finding,
    findings_in,
    is_rejected,
    largest_history,
)
from torchtitan_diloco.semi_sync.methods.gossip.state import (
    MIX1,
    MIX2,
    AveragedBuffers,
    Blocks,
    BufferValues,
    GossipState,
    Mix2Plan,
    turn_of,
)

logger = logging.getLogger(__name__)

FINAL_ATTEMPTS = 5

Headers = dict[int, dict[str, Any]]


def digest_of(blocks: Blocks) -> str:
    return hashlib.sha256("".join(digest(blocks[name]) for name in sorted(blocks)).encode()).hexdigest()


def _guard_field(report: DeltaReport | None) -> dict[str, Any]:
    return {} if report is None else {"guard": asdict(report)}


class Mixer:
    """Runs a round's mixes on rank 0, and records who took part.

    Mix1 runs in a background thread during the inner steps, and the later stages in another while training waits. They
    never overlap, so there is no lock. No mix changes the anchor, so an interrupted round can be repeated.

    Attributes:
        sessions: The exchanges of the current round.
    """

    def __init__(self, config: SemiSyncConfig, state: GossipState, mailbox: Mailbox) -> None:
        self.config = config
        self.state = state
        self.mailbox = mailbox
        self.sessions: list[Session] = []
        self._codec = make_codec(config.codec.wire, block=config.codec.block, rounding=config.codec.rounding)
        self._buffers = AveragedBuffers(state.blocks)
        self._weights: dict[int, float] = {}  # of the round's last mix
        self.stretch = ""
        """The name under which this island's tokens are counted."""
        self._anchor_contents: list[Contents] = []
        self._delta_contents: Contents = {}
        self.anchor_report: DeltaReport | None = None
        """The report of the delta that made this island's anchor."""
        self.of_anchor: Finding | None = None
        self.of_delta: Finding | None = None
        """The guard's findings about this island in the round's mixes."""
        self._rejected: set[int] = set()
        self._largest: dict[str, Any] | None = None  # see ``largest_history``

    def begin_round(self) -> None:
        self.sessions = []
        self._weights = {self.mailbox.status.island: 1.0}
        self._anchor_contents = []
        self._delta_contents = {}
        self.of_anchor = None
        self.of_delta = None
        self._rejected = set()
        self.mailbox.update(turn=turn_of(self.state.round))
        if self.config.found != "wait_all":
            self.mailbox.record_turn(turn_of(self.state.round))

    def session(self, stage: int, pairs: bool = False) -> Session:
        """Open a stage of this round, with one partner or with all live islands."""
        round_ = self.state.round
        mix = 1 if stage == MIX1 else 2
        choose = partial(pair_of, self.mailbox.status.island, round_=round_, mix=mix) if pairs else sorted
        self.sessions.append(Session(self.mailbox, turn_of(round_, stage), self.config.gossip.wait_s, choose))
        return self.sessions[-1]

    @property
    def keeps_origin(self) -> bool:
        """Whether Mix1 is compressed. Changing pairs have no point in common to encode against."""
        return self.config.gossip.mix1 == "global" and not self._codec.is_plain

    def mix1(self) -> Blocks:
        """Return the mixed anchors."""
        state = self.state
        kind = self.config.gossip.mix1
        if kind == "none" or state.round == 0:  # all islands start with the same anchor
            return dict(state.anchor)
        with self.session(MIX1, pairs=kind == "pair") as session:
            origin = digest_of(state.origin) if state.origin else None
            headers = self._greet_with_anchor(session, origin=origin)
            # An island that missed the previous Mix1 has another origin, and could not decode a difference.
            shared = origin is not None and all(header["origin"] == origin for header in headers.values())
            mixed = self._copy_anchor()
            exact = self._buffers.read(mixed) if shared else {}
            self._average(session, headers, mixed, compress=shared, origin=state.origin, exact=exact)
            if exact:
                self._buffers.write(mixed, exact)
        return mixed

    def mix2(
        self,
        deltas: Blocks,
        counts: tuple[int, int],
        every_block: bool,
        report: DeltaReport | None,
        buffers: BufferValues,
        mixed: Blocks,
    ) -> None:
        """Mix the deltas of the planned blocks in place, and with them the values of all averaged ``buffers``.

        An island whose delta is rejected falls back on the buffers in ``mixed``, the result of Mix1.
        """
        plan = self.state.plan
        kind = self.config.gossip.mix2
        if kind == "none":
            return
        names = [name for name in deltas if plan.enabled and (every_block or name in plan.blocks)]
        with self.session(MIX2, pairs=kind != "global") as session:
            headers = session.greet(
                names,
                counts=counts,
                plan=plan,
                stretch=self.stretch,
                largest=self._largest,
                **_guard_field(report),
            )
            # An island that missed a probe learns its outcome here.
            self.state.plan = max(Mix2Plan(*header["plan"]) for header in headers.values())
            if names:
                self.of_delta = self._screen(headers)
                if is_rejected(self.of_delta):
                    # A weight of zero is not enough: the island keeps its own values wherever nothing is mixed.
                    for delta in deltas.values():
                        delta.zero_()
                    buffers.update(self._buffers.read(mixed))
                planned = {name: deltas[name] for name in names}
                compress = not self._codec.is_plain
                self._average(session, headers, planned, compress=compress, origin={}, exact=buffers)
                self._buffers.clear(deltas)  # a codec need not keep their zeros

    def final_average(self) -> Blocks:
        """Return the uncompressed mean of all live islands' anchors. Raises Resumable if they cannot agree on it."""
        # A retry continues from the last result, which a peer may have finished with.
        mean = self._copy_anchor()
        for attempt in range(FINAL_ATTEMPTS):
            with self.session(attempt) as session:
                headers = self._greet_with_anchor(session)
                self._average(session, headers, mean, compress=False, origin={})
                digests = session.all_gather("digest", digest_of(mean).encode())
            all_agree = len(set(digests.values())) == 1
            if all_agree and not session.missed:
                return mean
            if self.mailbox.stopped.is_set() or self.mailbox.outage():
                break
        raise Resumable(f"the final average failed: {self.missed() or 'the results differ'}")

    def count_rejected(self) -> None:
        """List this island among the round's rejected ones, although it has withheld its delta itself."""
        self._rejected.add(self.mailbox.status.island)

    def absent(self) -> list[int]:
        """Return the islands that had no part in the last mix."""
        return sorted(set(range(self.config.num_islands)) - self._weights.keys())

    def contents(self, tokens: int) -> Contents:
        """Return the contents of the anchor after this round's mixes and an own delta of ``tokens``."""
        own = {} if is_rejected(self.of_anchor) else self.state.contents
        mixed = mixed_contents([own, *self._anchor_contents])
        return dict(Counter(mixed) + Counter(self._delta_contents | {self.stretch: tokens}))

    def missed(self) -> dict[int, str]:
        """Return the partners lost in this round, with the reasons."""
        return {peer: reason for session in self.sessions for peer, reason in session.missed.items()}

    def report(self) -> dict[str, Any]:
        """Log the lost partners, and return the exchange's fields of the `round` event."""
        for peer, reason in self.missed().items():
            logger.warning("round %d continued without island %d: %s", self.state.round, peer, reason)
        return {
            "participants": list(self._weights),
            "weights": list(self._weights.values()),
            "missed": sorted(self.missed()),
            **({"rejected": sorted(self._rejected)} if self._rejected else {}),
            "bytes_sent": sum(session.bytes_sent for session in self.sessions),
            "bytes_received": sum(session.bytes_received for session in self.sessions),
            "exchange_s": sum(session.seconds for session in self.sessions),
        }

    def _greet_with_anchor(self, session: Session, **fields: Any) -> Headers:
        state = self.state
        guard = _guard_field(self.anchor_report)
        headers = session.greet(counts=state.anchor_counts, contents=state.contents, **fields, **guard)
        self.of_anchor = self._screen(headers)
        self._largest = largest_history(headers)
        return headers

    def _screen(self, headers: Headers) -> Finding | None:
        """Take the weight and the tokens out of the rejected islands' headers. Return the finding about this island."""
        findings = findings_in(headers)
        for island, finding in findings.items():
            if finding.rejected:
                headers[island] = headers[island] | {"counts": (0, 0), "contents": {}}
                self._rejected.add(island)
        return findings.get(self.mailbox.status.island)

    def _copy_anchor(self) -> Blocks:
        return {name: flat.clone() for name, flat in self.state.anchor.items()}

    def _average(
        self,
        session: Session,
        headers: Headers,
        values: Blocks,
        *,
        compress: bool,
        origin: Blocks,
        exact: BufferValues | None = None,
    ) -> None:
        """Average ``values`` in place, and likewise the buffers in ``exact``, which skip the codec."""
        Average(session, values, self._weigh(headers), self._codec, compress, origin).run()
        if exact:
            topics = {
                f"buffer:{name}": flat for name, flat in exact.items()
            }  # a block may have the same name
            Average(session, topics, self._weigh(headers), self._codec, compress=False, origin={}).run()
        arrived = {i: header for i, header in headers.items() if i not in session.missed}
        self._weights = self._weigh(arrived)
        # A Mix2 of some blocks passes on only that share of a partner's tokens.
        share = sum(map(len, values.values())) / sum(block.numel for block in self.state.blocks.values())
        for header in arrived.values():
            self._anchor_contents.append(header.get("contents", {}))
            if "stretch" in header:
                self._delta_contents[header["stretch"]] = int(share * header["counts"][1])

    def _weigh(self, headers: Headers) -> dict[int, float]:
        counts = {island: headers[island]["counts"] for island in sorted(headers)}
        if not any(steps for steps, _ in counts.values()):
            return dict.fromkeys(counts, 1 / len(counts))
        return dict(zip(counts, weights(list(counts.values()), self.config.merge.weight), strict=True))
