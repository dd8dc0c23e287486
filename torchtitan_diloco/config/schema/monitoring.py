"""The sections for watching a run: metrics, profiling, validation, debug, alerts and milestones.

The first four are TorchTitan v0.2.2's (see ``titan.py``).
"""

from dataclasses import dataclass, field
from typing import Annotated

from torchtitan_diloco.config.schema.ranges import (
    AT_LEAST_0,
    AT_LEAST_1,
    KEPT,
    LONGEST_S,
    NOT_EMPTY,
    SECONDS,
    TOKEN_COUNT,
    Agreed,
    at_least,
    between,
)
from torchtitan_diloco.config.schema.titan import Count, LoaderConfig
from torchtitan_diloco.store.folder import IslandPaths

QUEUE_S = 86400.0
STARTUP_S = 3600.0


@dataclass(kw_only=True, slots=True)
class MetricsConfig:
    """[metrics]"""

    log_freq: Annotated[int, AT_LEAST_1] = 10
    """Inner steps between two log lines and `inner` events."""
    enable_tensorboard: bool = False
    """Write TensorBoard files."""
    disable_color_printing: bool = False
    """No colours in the log."""
    save_tb_folder: Annotated[str, NOT_EMPTY] = IslandPaths.tensorboard
    """TensorBoard folder, relative to the island's folder."""
    save_for_all_ranks: bool = False
    """Write metrics on every rank."""
    enable_wandb: bool = False
    """Log to Weights & Biases."""


@dataclass(kw_only=True, slots=True)
class ProfilingConfig:
    """[profiling]"""

    enable_profiling: bool = False
    """Whether torch's profiler runs."""
    save_traces_folder: str = "profile_traces"
    """Folder of the profiler's traces."""
    profile_freq: Annotated[int, AT_LEAST_1] = 10
    """Inner steps of one profiling cycle."""
    profiler_active: Annotated[int, AT_LEAST_1] = 1
    """Steps recorded in each cycle."""
    profiler_warmup: Annotated[int, AT_LEAST_0] = 3
    """Warm-up steps before the recorded ones."""
    profiler_repeat: Annotated[int | None, AT_LEAST_0] = None
    """Cycles recorded in all; absent = to the end."""
    profiler_skip_first: Annotated[int | None, AT_LEAST_0] = None
    """Steps before the first cycle."""
    profiler_skip_first_wait: Annotated[int | None, AT_LEAST_0] = None
    """Above 0: the first cycle begins with no idle steps."""
    enable_memory_snapshot: bool = False
    """Record device memory."""
    memory_snapshot_freq: Annotated[int | None, AT_LEAST_1] = None
    """Inner steps between two snapshots; absent = profile_freq."""
    memory_snapshot_max_entries: Annotated[int, AT_LEAST_1] = 1_000_000
    """Allocations that a snapshot can hold."""
    save_memory_snapshot_folder: str = "memory_snapshot"
    """Folder of the snapshots."""


@dataclass(kw_only=True, slots=True)
class ValidationConfig:
    """[validation]: held-out loss of the global model; batch and sequence length are those of [training]"""

    enable: Annotated[bool, KEPT] = False
    """Whether to validate."""
    dataset: str = "c4_validation"
    """Dataset of TorchTitan's loader. If `dataset` and `dataset_path` are not changed, data.held_out is used instead, if
    set."""
    dataset_path: str | None = None
    """Prepared corpus or token files, or the local path of `dataset`."""
    freq: Annotated[int, AT_LEAST_1] = 10
    """Inner steps between two validations. An island that skips past a multiple validates at its next step. The first and
    the last step are validated too."""
    steps: Annotated[int, at_least(1, -1)] = -1
    """Batches of one validation on each data-parallel rank; -1 = the whole set, or `sequences`."""
    sequences: Annotated[int, AT_LEAST_0, KEPT] = 0
    """Sequences of one validation; 0 = use `steps`. The same sequences are used with any batch size and number of ranks, and
    by `eval`."""
    dataloader: LoaderConfig = field(default_factory=LoaderConfig)
    """Settings of TorchTitan's loader."""


@dataclass(kw_only=True, slots=True)
class DebugConfig:
    """[debug]"""

    seed: Annotated[int | None, AT_LEAST_0, KEPT, Agreed("islands begin with the same weights")] = None
    """Seed of the initial weights and of every random choice; absent = drawn by each island."""
    deterministic: bool = False
    """Deterministic kernels only."""
    deterministic_warn_only: bool = False
    """Warn instead of failing if an operation has no deterministic kernel."""
    moe_force_load_balance: bool = False
    """Spread tokens over experts evenly."""
    detect_anomaly: bool = False
    """torch's anomaly detection, which is slow."""
    spmd_typechecking: bool = False
    """Check sharding types at run time."""
    enable_structured_logging: bool = True
    """TorchTitan's own trace files."""
    structured_logs_mb: Annotated[int, AT_LEAST_0, KEPT] = 16
    """MiB of TorchTitan's trace files that each rank keeps, deleting the oldest; 0 = all."""
    pace_step_seconds: Annotated[float, between(0, LONGEST_S)] = 0.0
    """Stretch every inner step to this many seconds of wall time by sleeping; 0 = off."""
    emulate_bfloat16: bool = False
    """Speed up Muon on a CPU without bfloat16 instructions, by multiplying in float32 and rounding."""
    dump_sends: bool = False
    """Write the parameters at every send to `island-<id>/sends/`."""
    inject_faults: bool = False
    """Make a weight NaN when the file `island-<id>/inject` appears, which `chaos` creates."""


@dataclass(kw_only=True, slots=True)
class AlertsConfig:
    """[alerts]: where the hub or `run` sends alerts (docs/guides/monitoring.md#get-alerts); islands do not use it"""

    webhook_file: str = ""
    """File that holds the URL of a webhook, such as Slack's or Mattermost's. Only its owner may read it."""
    ping_file: str = ""
    """File that holds a URL which `hub serve` or `lighthouse` requests at intervals, so that a service such as
    Healthchecks can report that it is gone. Only its owner may read it."""
    ping_interval_s: Annotated[float, SECONDS] = 60.0
    """Seconds between two requests of that URL."""
    command: list[str] = field(default_factory=list)
    """Program and arguments, run without a shell for each message, which arrives on standard input."""
    ignore: list[str] = field(default_factory=list)
    """Kinds of alert that are not sent."""
    timeout_s: Annotated[float, SECONDS] = 30.0
    """Seconds that the webhook or the command may take before the message is sent again."""
    queue_s: Annotated[float, SECONDS] = QUEUE_S
    """Seconds that an island may wait for its next job before `site_gone` is raised."""
    startup_s: Annotated[float, SECONDS] = STARTUP_S
    """Seconds that a running island may load, compile, save or validate without a step before `site_gone` is raised."""

    @property
    def has_receiver(self) -> bool:
        return bool(self.webhook_file or self.command)


@dataclass(kw_only=True, slots=True)
class MilestonesConfig:
    """[milestones]: snapshots of the global state that outlive the checkpoints (docs/guides/long-runs.md#milestones)"""

    interval: Annotated[int, AT_LEAST_0] = 0
    """Steps of the run between two milestones; 0 = none. The hub keeps its first state at or after each multiple of the
    interval. An island keeps the global state from its first checkpoint at or after that step. Both keep the final state,
    even with 0."""
    tokens: Annotated[Count | None, TOKEN_COUNT] = None
    """Also keep a milestone at each multiple of these merged tokens, such as "500B". Like that of each stage's end, it is
    never pruned. The hub keeps these, or without a hub each island. It needs a token budget."""
    keep: Annotated[int, at_least(2, 0), KEPT] = 6
    """Number of milestones kept beside the final models and those of `tokens` and stages; older ones are spaced further
    apart. 0 = all."""
    export: bool = False
    """Export each milestone in Hugging Face's format to `milestones/exports/step-N`, and link the newest as `latest`. While
    the learning rate is high, an export is a mean of milestones, except for those of `tokens` and stages. It is deleted with
    its milestone."""
    command: list[str] = field(default_factory=list)
    """Program and arguments, run without a shell for each new milestone, with `DILOCO_MILESTONE_PATH` and
    `DILOCO_MILESTONE_STEP` in its environment. With `export`, it runs afterwards, and `{export}` and `{scores}` in an
    argument stand for the exported folder and `DILOCO_SCORES_PATH`."""
    island: Annotated[int, AT_LEAST_0] = 0
    """The island that exports and runs the command, unless a hub holds the model."""
    timeout_s: Annotated[float, SECONDS] = 21600.0
    """Seconds after which an export or the command is killed."""

    @property
    def actions(self) -> list[str]:
        """The keys that ask for something to be done with each milestone."""
        return [f"milestones.{name}" for name in ("export", "command") if getattr(self, name)]

    @property
    def longest_s(self) -> float:
        """The time that the `actions` may take for one milestone."""
        return self.timeout_s * len(self.actions)
