"""Combine a run's [slurm] settings with a site profile, and check the job against the site's limits."""

import hashlib
import os
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from torchtitan_diloco.config.folders import run_folder
from torchtitan_diloco.config.schema.fields import kinds
from torchtitan_diloco.config.schema.run import RunConfig, SlurmConfig
from torchtitan_diloco.errors import Finding
from torchtitan_diloco.slurm.restarts import node_counts
from torchtitan_diloco.slurm.sites.profiles import Profile, Queue, Site
from torchtitan_diloco.util.cores import needed_cores
from torchtitan_diloco.util.units import slurm_seconds

GAP = "-gap"
"""The gap job's name is that of its chain with this suffix. The job script knows it too."""
PREPARE = "-prepare"
"""Likewise for the job that prepares the island's data."""
PREPARE_LATER = "-later" + PREPARE
"""Likewise for the job that prepares the optional sources, for which no job waits."""
SURE_CPUS_PER_GPU = 4
"""Even small nodes have this many. Slurm would refuse a job that asks for more than there are."""
_WHOLE_NODES = re.compile(r"--exclusive(?!\S)")
"""With a value, as in ``--exclusive=user``, the job gets only the CPUs that it asks for."""


@dataclass(frozen=True, slots=True)
class Job:
    """A Slurm job request. ``config`` is the island's configuration; ``ranks`` is per node.

    With a ``time_min``, this is the island's gap job. It may start with that walltime, and on any of its `node_counts`.
    """

    config: RunConfig
    profile: Profile
    nodes: int
    ranks: int
    time_min: str = ""

    @classmethod
    def of_island(cls, config: RunConfig, profile: Profile) -> "Job":
        """Size the job from the island's [[islands]] table, or else from [slurm].

        The default is one node with one rank per GPU, or one rank if there are no GPUs.
        """
        size = config.table_of(config.island.id) or config.slurm
        return cls(config, profile, size.nodes or 1, size.ranks or profile.site.gpus_per_node or 1)

    @property
    def site(self) -> Site:
        return self.profile.site

    @property
    def wanted(self) -> SlurmConfig:
        return self.config.slurm

    @property
    def name(self) -> str:
        return job_name(run_folder(self.config), self.config.island.id) + GAP * bool(self.time_min)

    @property
    def requeues(self) -> bool:
        """Whether the job requeues itself at its limit."""
        return self.wanted.requeue or bool(self.time_min)

    @property
    def node_counts(self) -> tuple[int, ...]:
        """The numbers of nodes on which the job can train, largest first."""
        return node_counts(self.config, self.nodes, self.ranks)

    @property
    def node_range(self) -> str:
        """The value of ``--nodes``. A range stays within the queue's limits."""
        allowed = min((queue.min_nodes for queue in self._fitting()), default=1)
        least = min(count for count in self.node_counts if count >= allowed) if self.time_min else self.nodes
        return f"{least}-{self.nodes}" if least < self.nodes else str(self.nodes)

    @property
    def cores(self) -> int:
        """The CPU cores of a node. If the profile does not know them, the job asks for as many as it needs."""
        if self.profile.gives("cpus_per_node"):
            return min(self.site.cpus_per_node, self.site.cpus_per_task or self.site.cpus_per_node)
        needed = needed_cores(self.ranks, self.site.accelerator != "none")
        return self.site.cpus_per_task or min(needed, SURE_CPUS_PER_GPU * self.ranks)

    @property
    def cpus_per_task(self) -> int | None:
        """The value of ``--cpus-per-task``, without which a job may get one CPU; None if other options ask for cores."""
        options = " ".join((*self.site.directives, *self.wanted.directives))
        if "--cpus-per-gpu" in options:  # sbatch refuses the two together
            return None
        if self.site.cpus_per_task is not None:
            return self.site.cpus_per_task or None
        # A whole node has all its cores, even if the profile is wrong about their number.
        if self.site.exclusive or _WHOLE_NODES.search(options):
            return None
        return self.cores if self.cores > 1 else None

    @property
    def cores_remedy(self) -> str:
        """What to try if Slurm refuses the job; "" unless it asks for cores that the profile's author has not chosen."""
        if not self.cpus_per_task or self.site.cpus_per_task:
            return ""
        return f"if a job cannot get {self.cpus_per_task} CPUs of a node, set cpus_per_task in the site's profile"

    @property
    def account(self) -> str:
        suffix = self.site.account_suffix if self.wanted.account else ""
        return self.wanted.account.removesuffix(suffix) + suffix

    @property
    def partition(self) -> str:
        return self.wanted.partition or self.site.partition

    @property
    def qos(self) -> str:
        """The QoS to request. The site's default applies only to its default partition."""
        elsewhere = self.wanted.partition not in ("", self.site.partition)
        return self.wanted.qos or ("" if elsewhere else self.site.qos)

    @property
    def time(self) -> str:
        """The walltime to request, or "" if neither the run nor the profile sets one."""
        return self.wanted.time or _longest(self._fitting())

    def refusals(self) -> Iterator[tuple[Finding, bool]]:
        """Yield (message, is certain) for each reason why the site would reject or never start the job."""
        name, sure = self.profile.name, self.profile.sure
        if self.site.account_required and not self.account:
            yield (
                Finding(f"slurm.account is empty, and {name} requires an account", "set it to your project"),
                sure("account_required"),
            )
        if self.wanted.image and self.site.container == "none":
            *most, last = (f'"{kind}"' for kind in kinds(Site)["container"].choices if kind != "none")
            yield (
                Finding(
                    f"slurm.image: the profile of {name} specifies no container runtime",
                    f"set container in sites/{name}.toml, beside the run's file, "
                    f"to {', '.join(most)} or {last}, or leave slurm.image out",
                ),
                True,
            )
        if self.wanted.requeue and self.site.requeue is False:
            yield (
                Finding(
                    f"slurm.requeue: jobs cannot requeue themselves on {name}", "submit a --chain instead"
                ),
                sure("requeue"),
            )
        if self.wanted.backfill and self.site.requeue is False:
            yield (
                Finding(
                    f"slurm.backfill: jobs cannot requeue themselves on {name}, so each `slurm submit` uses only one gap",
                    "repeat the command after each gap",
                ),
                False,
            )
        if self.site.queues and not self._named():
            yield (
                Finding(
                    f"{self._place()} is not in the site's profile, so its limits are not known",
                    "check slurm.partition and slurm.qos",
                    key="slurm.partition",
                ),
                False,
            )
        elif why := self._beyond_limits():
            yield Finding(f"{why} that a job gets in {self._place()}", self._instead()), sure("queues")

    def _beyond_limits(self) -> str:
        """Return a clause naming the exceeded limit, or "" if there is none."""
        named, fitting = self._named(), self._fitting()
        if named and not fitting:
            most = max(queue.max_nodes or 0 for queue in named)
            if 0 < most < self.nodes:
                return f"slurm.nodes ({self.nodes}) is more than the {most}"
            return f"slurm.nodes ({self.nodes}) is fewer than the {min(queue.min_nodes for queue in named)}"
        longest = _longest(fitting)
        if longest and (slurm_seconds(self.wanted.time) or 0) > (slurm_seconds(longest) or 0):
            return f"slurm.time ({self.wanted.time}) is more than the {longest}"
        return ""

    def _place(self) -> str:
        where = " ".join(word for word in (self.partition, self.qos) if word) or "the default partition"
        return f"{where} on {self.profile.name} ({self.profile.origins['queues']})"

    def _instead(self) -> str:
        """Return a remedy, which names a queue that fits the job if there is one."""
        wanted_s = slurm_seconds(self.wanted.time) or 0
        for queue in filter(self._fits, self.site.queues):
            if not queue.max_time or wanted_s <= (slurm_seconds(queue.max_time) or 0):
                places = {"slurm.partition": queue.partition, "slurm.qos": queue.qos}
                return "use " + " and ".join(f'{key} = "{name}"' for key, name in places.items() if name)
        return "ask for less"

    def _named(self) -> list[Queue]:
        """Return the profile's queues for the chosen partition and QoS."""
        return self.site.queues_of(self.partition, self.qos)

    def _fitting(self) -> list[Queue]:
        return list(filter(self._fits, self._named()))

    def _fits(self, queue: Queue) -> bool:
        return queue.min_nodes <= self.nodes <= (queue.max_nodes or self.nodes)


def _longest(queues: Iterable[Queue]) -> str:
    """Return the longest walltime limit, or "" if a queue is unlimited or there are no queues."""
    times = [queue.max_time for queue in queues]
    return max(times, key=lambda time: slurm_seconds(time) or 0) if times and all(times) else ""


def job_name(run: Path, island: int | str) -> str:
    """Return the name shared by an island's jobs, which ``--dependency=singleton`` runs one at a time.

    A hash of the run folder distinguishes runs whose sanitized names are equal.
    """
    folder = run.resolve()
    digits = hashlib.sha256(os.fsencode(folder)).hexdigest()[:6]
    return f"{re.sub(r'[^A-Za-z0-9_.+-]', '_', folder.name)}-{digits}-island-{island}"
