"""Connection, membership and healing for the ``sync`` method.

Joining islands load parameters, optimizer state and progress from the most advanced island. The state is broadcast rank by
rank over the gradient connections: layouts match and all islands wait for the joiner anyway, so nothing has to be served,
unpickled or staged.
"""

import json
import logging
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import torch

from torchtitan_diloco.config.schema.diloco import IslandConfig, LighthouseConfig, TransportConfig
from torchtitan_diloco.errors import OtherDefaults, OtherRelease, Resumable, Unanswered, UserError, WrongToken
from torchtitan_diloco.exchange.collectives import Lockstep, first_line
from torchtitan_diloco.exchange.gloo.sync_replicas import require_no_other_token
from torchtitan_diloco.exchange.transport import Waiting
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.net.tcp_store import serve_store
from torchtitan_diloco.net.tokens import RunKey
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.gateway_calls import REPORT_S, report_waiting
from torchtitan_diloco.semi_sync.methods.sync.election import (
    Election,
    ProgressState,
    Record,
    defaults_for,
    elect,
    greeting,
    mismatch_in,
)
from torchtitan_diloco.util.network import advertised, bind, route_to
from torchtitan_diloco.util.runtime import time
from torchtitan_diloco.util.versions import torchft_import_failure, torchft_interface_problem

if TYPE_CHECKING:
    from torchft.process_group import ProcessGroupNCCL

logger = logging.getLogger(__name__)

PAUSE_S = 0.2
LINGER_S = 60.0  # how long a finished island waits for a lost island to return


class Quorum:
    """One rank's view of the quorum. All ranks of the island make each call together.

    It runs in the training thread. A rank's clock, stop request and connection are its own, so each such condition goes
    through ``group.any`` before it decides a branch with collectives. All ranks thus take the same path.

    Args:
        settings: Values that must match on all islands.
        account: This island's progress state, overwritten by a heal.
        settle: Called when a group's islands reach the same state, with whether this island healed.
    """

    def __init__(
        self,
        setup: Setup,
        link: Lockstep,
        replica: Replica,
        account: ProgressState,
        settings: Mapping[str, Any],
        settle: Callable[[bool], None],
    ) -> None:
        self.link = link
        self.members: dict[int, Mapping[str, str]] = {}
        """The present islands and their shards."""
        self._setup = setup
        self._group = setup.group
        self._replica = replica
        self._account = account
        self._settings = settings
        self._settle = settle
        self._member = False  # has been a member of a training group
        self._settled = False  # the current group holds identical state
        self._known: set[int] = set()  # islands that have been members

    def align(self) -> None:
        """Wait for a quorum whose islands hold identical state.

        Raises UserError if this island is incompatible, and Resumable on a drain or timeout.
        """
        began = time.monotonic()
        reported = time.monotonic()
        since = time.time()
        while True:
            has_quorum = self.link.ask(self._account.step)
            is_aligned = has_quorum and not self.link.is_new and self._settled
            if not self._group.any(not is_aligned):
                return
            lacks_quorum = self._group.any(not has_quorum)
            awaited = "a quorum" if lacks_quorum else self._rendezvous()
            if self._group.any(self._setup.drain.is_set()):
                raise Resumable(f"stopped while waiting for {awaited or 'the other islands'}")
            if awaited is None:
                continue  # the rendezvous has used up this quorum, so the step needs another
            if cause := self.link.cause:
                awaited += f" ({cause})"
            if self._group.any(time.monotonic() - began > self.link.patience_s):
                raise Resumable(f"waited {self.link.patience_s:g} s (lighthouse.patience_s) for {awaited}")
            if time.monotonic() - reported >= REPORT_S:
                reported = time.monotonic()
                self._report(awaited, since)
            time.sleep(PAUSE_S)

    def break_up(self, reason: str) -> None:
        """Force a rendezvous before a discarded step is retried."""
        logger.warning("retrying step %d: %s", self._account.step + 1, reason)
        self._settled = False

    def linger(self) -> None:
        """At the end of the run, wait for lost islands, which need the final state."""
        if lost := self._known - self.members.keys():
            logger.info(
                "this island has finished; waiting at most %g s for the unfinished islands %s, which can get the "
                "final state only from a finished island",
                LINGER_S,
                sorted(lost),
            )
        self._stay(self._known, LINGER_S)

    def help_others_finish(self) -> None:
        """Rejoin after finishing, to serve the final state to unfinished islands."""
        logger.info(
            "this island has finished; waiting at most %g s (lighthouse.patience_s) for unfinished islands to fetch "
            "the final state",
            self.link.patience_s,
        )
        self._member = True  # serving the final state needs no bootstrap quorum
        self._stay(set(range(self._setup.config.num_islands)), self.link.patience_s)

    def _stay(self, expected: set[int], limit_s: float) -> None:
        deadline = time.monotonic() + limit_s
        reported = time.monotonic()
        since = time.time()
        try:
            while self._group.any(bool(lost := expected - self.members.keys())):
                if self._group.any(self._setup.drain.is_set() or time.monotonic() > deadline):
                    raise Resumable(f"islands {sorted(lost)} have not rejoined within {limit_s:g} s")
                if time.monotonic() - reported >= REPORT_S:
                    reported = time.monotonic()
                    self._report(tuple(sorted(lost)), since)
                time.sleep(PAUSE_S)
                self.align()
        except (Resumable, UserError) as stopped:
            logger.warning("not waiting any longer for islands that have not finished: %s", stopped)

    def _report(self, awaited: str | tuple[int, ...], since: float) -> None:
        present = ", ".join(map(str, sorted(self.members))) or "none"
        why = f"step {self._account.step + 1}; islands present: {present}"
        if self._group.is_gateway:
            report_waiting(self._setup.trace, Waiting(awaited, since, why))

    def _rendezvous(self) -> str | None:
        """Bring the group's islands to the same state. Return None on success, else a description of what is awaited."""
        self._settled = False
        verdict = self._group.broadcast(self._gather_records() if self._group.is_gateway else None)
        if isinstance(verdict, str):
            return self._abort_group(verdict)
        if isinstance(verdict, OtherRelease | WrongToken):
            if not self._known:
                raise verdict
            differs = "release" if isinstance(verdict, OtherRelease) else "token"
            return f"an island of another {differs} to leave ({verdict})"
        me = [record.incarnation for record in verdict.records].index(self._setup.incarnation)
        if defaults := defaults_for(verdict.records[me], verdict.records):
            raise OtherDefaults(defaults)
        if any(defaults_for(record, verdict.records) for record in verdict.records):
            return "an island to return with the run's defaults"
        self.members = {r.island: r.holds for i, r in enumerate(verdict.records) if i not in verdict.refused}
        if me in verdict.refused:
            raise UserError(verdict.refused[me])
        if verdict.refused:
            return f"island {verdict.records[min(verdict.refused)].island}, which was refused, to leave"
        if not verdict.complete:
            return f"{self._setup.config.num_islands} islands"
        if problem := self._connect_ranks():
            return self._abort_group(problem)
        if verdict.behind and not self._heal(verdict, me):
            return self._abort_group("a connection was lost")
        if not self.link.commit():  # also stops the quorum renewal that a failure started
            return "the other islands"
        self._member = True
        self._settled = True
        self._known |= self.members.keys()
        has_healed = me in verdict.behind
        self._settle(has_healed)
        logger.info("islands %s train synchronously from step %d", sorted(self.members), self._account.step)
        return None

    def _connect_ranks(self) -> str:
        """Connect every rank to its peers. Return the lowest rank's error on all ranks, or ""."""
        problem = ""
        try:
            self.link.connect()
            self.link.authenticate()
            self.link.connect_devices()
        except (RuntimeError, WrongToken) as error:
            problem = str(error) or first_line(error)  # NCCL gives its cause in the later lines
        problems = self._group.all_gather(problem)
        return next(filter(None, problems), "")

    def _gather_records(self) -> Election | OtherRelease | WrongToken | str:
        """Gather the records on the gateway. Return the election, or the reason why there is none."""
        try:
            self.link.connect()  # other ranks connect once each is known to have a peer
            record = self._record()
            greetings = self.link.gather(greeting(record.island))
            if mismatch := mismatch_in(greetings, record.island):
                return mismatch
            self.link.authenticate()
            records = self.link.gather(json.dumps(record.to_json()).encode())
            return elect([Record.from_json(json.loads(r)) for r in records], self._setup.config.num_islands)
        except WrongToken as error:
            return error
        except (RuntimeError, ValueError, KeyError, TypeError) as error:
            return first_line(error)

    def _record(self) -> Record:
        setup = self._setup
        has_begun = self._member or self._account.step > 0
        return Record(
            island=setup.island,
            incarnation=setup.incarnation,
            started=setup.started,
            run_id=setup.run_id,
            member=self._member,
            settings=self._settings,
            holds=setup.feed.holds() if setup.feed else {},
            moments=self._replica.has_moments,
            account=self._account,
            defaults=setup.defaults.as_begun() if has_begun else setup.defaults,
        )

    def _abort_group(self, reason: str) -> str:
        """Disconnect from a broken group and force a new quorum."""
        logger.warning("the group for step %d broke: %s", self._account.step + 1, reason)
        self.link.fail(reason)
        self.link.commit()
        return "the other islands"

    @torch.no_grad()
    def _heal(self, verdict: Election, me: int) -> bool:
        """Copy the source's state atomically to the lagging islands. Return False if the transfer failed."""
        source = verdict.records[verdict.source]
        behind = me in verdict.behind
        had_moments = self._replica.has_moments
        began = time.monotonic()
        taken = []
        broken = False
        for tensor in self._replica.tensors(moments=source.moments):
            # Receive everything before overwriting anything. Up-to-date islands receive the state too, and drop it.
            buffer = tensor.to("cpu", copy=me != verdict.source).contiguous()
            try:
                self.link.broadcast(buffer.reshape(-1).view(torch.uint8), verdict.source)
            except RuntimeError as error:
                logger.warning("the state of island %d was not sent: %s", source.island, error)
                broken = True
                break
            if behind:
                taken.append((tensor, buffer))
        if self._group.any(broken):
            if not had_moments:  # ``tensors`` has created them to receive into
                self._replica.drop_moments()
            return False
        if behind:
            self._take(source, taken, began)
        return True

    def _take(self, source: Record, taken: Sequence[tuple[torch.Tensor, torch.Tensor]], began: float) -> None:
        for tensor, buffer in taken:
            tensor.copy_(buffer)
        self._replica.masters.follow_all()
        if not source.moments:
            self._replica.drop_moments()
        self._replica.reshard()
        if self._account.step > source.account.step:
            lost = f"its steps {source.account.step + 1} to {self._account.step} are lost"
            self._setup.trace.alert(
                "discarded_steps", f"{lost}: island {source.island} continued from an earlier state"
            )
        self._account.take(source.account)
        size = sum(self._group.all_gather(sum(buffer.nbytes for _, buffer in taken)))
        step = self._account.step
        self._setup.trace.step = step
        self._setup.trace.event(
            "heal", source=source.island, bytes=size, seconds=time.monotonic() - began, version=step
        )


def open_lockstep(
    island: IslandConfig, lighthouse: LighthouseConfig, transport: TransportConfig, group: IslandGroup
) -> Lockstep:
    """Connect this rank to the other islands, for use within inner steps. Collective; a UserError is raised on every rank."""
    try:
        from torchft.process_group import ProcessGroup

        from torchtitan_diloco.exchange.gloo.ft_manager import ManagedLockstep
    except ImportError as error:
        raise torchft_import_failure('semi_sync.method = "sync"', error) from error
    # Not ``dir``, because PyTorch's group has some of those names.
    if problem := torchft_interface_problem(vars(ProcessGroup)):
        raise UserError(problem)
    device_group = _nccl_group(transport.exchange_timeout_s) if transport.all_reduce == "nccl" else None

    def own_address(host: str) -> str:
        """Return ``host`` on the gateway's node, and the node's outbound address elsewhere."""
        try:
            bind(host, 0).close()
        except UserError:
            return route_to(lighthouse.address, like=host)
        return host

    def link(store: str, host: str, key: RunKey, held: object = None) -> Lockstep:
        return ManagedLockstep(
            held=held,
            device_group=device_group,
            rank=group.rank,
            ranks=group.size,
            store=store,
            host=host,
            listen=own_address(host),
            island=island,
            lighthouse=lighthouse,
            key=key,
            timeout_s=transport.exchange_timeout_s,
        )

    mine: Lockstep | None = None
    where: tuple[str, str, RunKey] | UserError | None = None
    if group.is_gateway:  # the others find its ManagerServer through the store
        try:
            if not lighthouse.address:
                raise UserError(
                    "lighthouse.address is empty: start one with `torchtitan-diloco lighthouse` and give its address "
                    "(http://HOST:PORT)"
                )
            key = RunKey.of(transport)
            require_no_other_token(lighthouse, key)
            host = advertised(island.advertise, lighthouse.address)
            held, store = serve_store(host, island.port, timedelta(seconds=transport.exchange_timeout_s))
            mine = link(store, host, key, held)
            where = store, host, key
        except UserError as error:
            where = error
        except Exception as error:  # noqa: BLE001 - TorchFT's have many types, and every rank must learn of it
            where = Unanswered(
                f"lighthouse.address = {lighthouse.address}: no Lighthouse answers there ({error}); start one with "
                "`torchtitan-diloco lighthouse` or correct the address"
            )
    # The gateway's error is broadcast instead of the address, so that no rank is left waiting here.
    where = group.broadcast(where)
    if isinstance(where, UserError):
        raise where
    assert where is not None
    return mine or link(*where)


def _nccl_group(timeout_s: float) -> "ProcessGroupNCCL":
    from torchft.process_group import ProcessGroupNCCL

    if not torch.accelerator.is_available():
        raise UserError('transport.all_reduce = "nccl" needs GPUs; use "gloo" on a CPU')
    return ProcessGroupNCCL(timedelta(seconds=timeout_s))
