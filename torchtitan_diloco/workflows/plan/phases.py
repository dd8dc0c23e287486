"""Predict the time that each phase of a sync takes within an island. The phases are those of the ``round`` events.

The constants are seconds of one AMD EPYC core, fitted to ``benchmarks.sync_phases`` at 200M parameters.
``benchmarks.plan_accuracy`` compares the sums with that benchmark's results.
"""

import math
from dataclasses import dataclass, field
from typing import Self

from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.config.state_size import FLOAT32
from torchtitan_diloco.config.traits import TransportTraits, transport_traits
from torchtitan_diloco.config.validation.outer_step import SPARSE, has_owners
from torchtitan_diloco.slurm.job import Job
from torchtitan_diloco.slurm.sites.requirements import kind_at
from torchtitan_diloco.util.cores import GATEWAY_CORES
from torchtitan_diloco.workflows.plan.links import payload_bytes
from torchtitan_diloco.workflows.plan.resources import gateway_count

COPY_RATE = 20e9
"""Assumed bytes per second between a rank's GPU and pinned host memory, as with PCIe 4."""
DOWNLOAD_S, UPLOAD_S = 0.75e-9, 1.1e-9
"""Seconds per value of a rank's shard to copy it out of a model on the CPU, and to rebase that model."""
COPY_S = 0.12e-9
"""Seconds per byte of a copy within a process."""
GATHER_S, RELAY_S, SCATTER_S = 0.24e-9, 0.35e-9, 0.3e-9
"""Seconds per byte that a rank sends or receives over Gloo."""
GATHER_MESSAGES_S, SCATTER_MESSAGES_S = 9e-3, 19e-3
"""Seconds per slot for the messages between the ranks, whatever their size."""
CALL_S = 8e-3
"""Seconds per slot that several gateways add to the encoding, and to the merge."""
ENCODE_S, DECODE_S, OUTER_STEP_S = 1.2e-9, 0.15e-9, 1.25e-9
"""Seconds per value. The outer step includes the gateway's own share of both digests."""
SPARSE_ENCODE_S, SPARSE_DECODE_S = 10e-9, 1.5e-9
"""`ENCODE_S` and `DECODE_S` for top-k codecs with error feedback, at a density of a few percent."""
HASH_S = 0.055e-9
"""Seconds per value for the part of the digests that several gateways compute in turn."""
PEER_WIRE_S, HUB_WIRE_S = 0.56e-9, 0.75e-9
"""Seconds per byte that an island sends or receives: over Gloo, and to or from a hub or a spool."""

SENDING = ("download", "gather", "encode")
RETURNING = ("scatter", "upload")
"""The phases before the exchange, and after it. Each group can work on one slot while another is exchanged."""
HOST_COPIES = ("download", "upload")


@dataclass(frozen=True, kw_only=True, slots=True)
class SyncWork:
    """An island's work in one slot, and the hardware that does it.

    Attributes:
        values: The parameters of a fragment.
        replicas: The ranks that hold the same shard. One sends it, and all receive the result.
        threads: What each gateway gains from its threads.
        node_rate: Bytes per second from a node to the island's other nodes.
        scales: By phase, the ratio of a measured time to the predicted one.
    """

    sync: SemiSyncConfig
    transport: TransportTraits
    values: float
    ranks: int
    gateways: int
    replicas: int = 1
    threads: int = 1
    has_gpus: bool = False
    node_rate: float = math.inf
    scales: dict[str, float] = field(default_factory=dict)

    @classmethod
    def of(cls, job: Job, parameters: int, scales: dict[str, float] | None = None) -> Self:
        """Describe a job. A gateway with a GPU takes the cores that the node's ranks leave."""
        config = job.config
        has_gpus = job.site.accelerator != "none"
        has_fabric = job.nodes > 1 and job.site.fabric_gbit
        return cls(
            sync=config.semi_sync,
            transport=transport_traits(kind_at(config, job.profile)),
            values=parameters / config.semi_sync.fragment_count,
            ranks=job.nodes * job.ranks,
            gateways=gateway_count(config, job.nodes),
            replicas=min(config.parallelism.data_parallel_replicate_degree, job.nodes * job.ranks),
            threads=max(1, min(job.cores - job.ranks, GATEWAY_CORES)) if has_gpus else 1,
            has_gpus=has_gpus,
            node_rate=(job.site.fabric_gbit or 0) * 1e9 / 8 if has_fabric else math.inf,
            scales=scales or {},
        )

    def phase_s(self) -> dict[str, float]:
        """Return the time of the slowest rank in each phase but "wire", which depends on the link."""
        shard = self.values * self.replicas / self.ranks
        call_s = CALL_S * (self.gateways > 1)
        seconds = {
            "download": shard * (FLOAT32 / COPY_RATE if self.has_gpus else DOWNLOAD_S),
            "gather": self._transfer_s(GATHER_S, GATHER_MESSAGES_S),
            "encode": self.values * self._encode_s / (self.gateways * self.threads) + call_s,
            "relay": self._relay_s(),
            "merge": self._merge_s() + call_s,
            "hash": self.values * HASH_S * (self.gateways > 1),
            "scatter": self._transfer_s(SCATTER_S, SCATTER_MESSAGES_S) * self.replicas,
            "upload": shard * (FLOAT32 / COPY_RATE if self.has_gpus else UPLOAD_S),
        }
        return {phase: each * self.scales.get(phase, 1.0) for phase, each in seconds.items()}

    @property
    def connecting_gateways(self) -> int:
        """The gateways with connections of their own. With a Lighthouse or a spool, only rank 0 has any."""
        return self.gateways if self.transport.hub_http else 1

    def wire_rate(self) -> float:
        """Return the bytes per second that the island's cores can send. Peers receive as many at the same time."""
        if self.transport.uses_hub:
            return self.connecting_gateways / HUB_WIRE_S
        return self.threads / (2 * PEER_WIRE_S)  # each stream has a thread

    @property
    def _encode_s(self) -> float:
        return SPARSE_ENCODE_S if self.sync.codec.wire in SPARSE else ENCODE_S

    @property
    def _is_owner(self) -> bool:
        """Whether rank 0 merges a slice of the fragment for all islands."""
        return self.sync.traits.shared_anchor and not self.transport.uses_hub and has_owners(self.sync)

    def _transfer_s(self, byte_s: float, messages_s: float) -> float:
        """A gateway gathers its part from all ranks, and sends its own shard to the others. A scatter is the reverse."""
        if self.ranks == 1:
            return 0.0
        part = FLOAT32 * self.values / self.gateways
        kept = part / self.ranks
        received = part - kept
        sent = kept * (self.gateways - 1)
        return messages_s + max((received + sent) * byte_s + kept * COPY_S, received / self.node_rate)

    def _relay_s(self) -> float:
        """Rank 0 collects the island's payload, and then hands the gateways the peers' payloads or one result."""
        if self.gateways == 1 or self.transport.hub_http:
            return 0.0
        up, down = payload_bytes(self.sync)
        has_result = self.transport.uses_hub or self._is_owner
        nbytes = self.values * (up + down if has_result else up * self.sync.num_islands)
        remote = nbytes * (1 - 1 / self.gateways)
        return max(remote * RELAY_S + (nbytes - remote) * COPY_S, remote / self.node_rate)

    def _merge_s(self) -> float:
        sync = self.sync
        decode_s = SPARSE_DECODE_S if sync.codec.wire in SPARSE else DECODE_S
        is_merged = (self.transport.uses_hub and sync.traits.shared_anchor) or self._is_owner
        payloads = 1 if is_merged and sync.codec.result != "exact" else sync.num_islands
        shared_s = (payloads * decode_s + OUTER_STEP_S) / self.gateways
        slice_s = (decode_s + self._encode_s / sync.num_islands) * self._is_owner
        return self.values * (shared_s + slice_s) / self.threads
