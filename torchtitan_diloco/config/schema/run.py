"""The whole configuration: one dataclass per TOML section under `RunConfig`, whose fields are the sections."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, Self

from torchtitan_diloco.config.schema.diloco import (
    DataConfig,
    DataSource,
    HubConfig,
    IslandConfig,
    IslandTable,
    LighthouseConfig,
    SemiSyncConfig,
    SlurmConfig,
    StageTable,
    TransportConfig,
    WalltimeConfig,
)
from torchtitan_diloco.config.schema.monitoring import (
    AlertsConfig,
    DebugConfig,
    MetricsConfig,
    MilestonesConfig,
    ProfilingConfig,
    ValidationConfig,
)
from torchtitan_diloco.config.schema.ranges import (
    KEPT,
    OF_THE_RUN,
    SAME_SHARDS,
    SAME_UPDATE,
    Agreed,
    Lockstep,
    RunWide,
)
from torchtitan_diloco.config.schema.titan import (
    ActivationCheckpointConfig,
    CheckpointConfig,
    CommConfig,
    CompileConfig,
    JobConfig,
    LoaderConfig,
    LossConfig,
    LRSchedulerConfig,
    ModelConfig,
    OptimizerConfig,
    ParallelismConfig,
    QuantizeConfig,
    TrainingConfig,
)

__all__ = [
    "ActivationCheckpointConfig",
    "CheckpointConfig",
    "CommConfig",
    "CompileConfig",
    "DataConfig",
    "DataSource",
    "DebugConfig",
    "HubConfig",
    "IslandConfig",
    "IslandTable",
    "JobConfig",
    "LRSchedulerConfig",
    "LighthouseConfig",
    "LoaderConfig",
    "LossConfig",
    "MetricsConfig",
    "ModelConfig",
    "OptimizerConfig",
    "ParallelismConfig",
    "ProfilingConfig",
    "QuantizeConfig",
    "RunConfig",
    "SemiSyncConfig",
    "SlurmConfig",
    "TrainingConfig",
    "TransportConfig",
    "ValidationConfig",
    "WalltimeConfig",
]


class BaseCalls:
    """What the user's config function returned or raised, by job.base. See `generate_catalog.inspected_base`.

    Each load of a file has its own, because a notebook may redefine the function. Copies of a configuration share it.
    """

    def __init__(self) -> None:
        self.outcomes: dict[str, Any] = {}

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return self

    def __reduce__(self) -> tuple[type[Self], tuple[()]]:
        """Another process calls the function itself, since its result may hold closures."""
        return type(self), ()

    def to_dict(self) -> dict[str, Any]:
        """Return no settings. TorchTitan calls this to print or save the trainer's configuration."""
        return {}


@dataclass(kw_only=True, slots=True)
class RunConfig:
    """The configuration of a run. TorchTitan's sections first, then ours."""

    job: JobConfig = field(default_factory=JobConfig)
    model: Annotated[ModelConfig, KEPT] = field(default_factory=ModelConfig)
    training: Annotated[TrainingConfig, KEPT] = field(default_factory=TrainingConfig)
    optimizer: Annotated[OptimizerConfig, KEPT, Lockstep(SAME_UPDATE)] = field(
        default_factory=OptimizerConfig
    )
    lr_scheduler: Annotated[LRSchedulerConfig, KEPT, Lockstep(SAME_UPDATE)] = field(
        default_factory=LRSchedulerConfig
    )
    parallelism: Annotated[ParallelismConfig, Lockstep(SAME_SHARDS)] = field(
        default_factory=ParallelismConfig
    )
    activation_checkpoint: ActivationCheckpointConfig = field(default_factory=ActivationCheckpointConfig)
    compile: CompileConfig = field(default_factory=CompileConfig)
    comm: CommConfig = field(default_factory=CommConfig)
    quantize: Annotated[QuantizeConfig, KEPT] = field(default_factory=QuantizeConfig)
    checkpoint: CheckpointConfig = field(default_factory=CheckpointConfig)
    metrics: MetricsConfig = field(default_factory=MetricsConfig)
    profiling: ProfilingConfig = field(default_factory=ProfilingConfig)
    validation: ValidationConfig = field(default_factory=ValidationConfig)
    debug: DebugConfig = field(default_factory=DebugConfig)
    loss: Annotated[LossConfig, KEPT] = field(default_factory=LossConfig)
    data: Annotated[DataConfig, KEPT] = field(default_factory=DataConfig)
    stages: Annotated[list[StageTable], RunWide(OF_THE_RUN)] = field(default_factory=list)
    island: IslandConfig = field(default_factory=IslandConfig)
    lighthouse: LighthouseConfig = field(default_factory=LighthouseConfig)
    transport: TransportConfig = field(default_factory=TransportConfig)
    semi_sync: Annotated[
        SemiSyncConfig,
        KEPT,
        Agreed("islands must agree on what is sent when and on how it is merged (all but `guard`)"),
    ] = field(default_factory=SemiSyncConfig)
    hub: HubConfig = field(default_factory=HubConfig)
    milestones: MilestonesConfig = field(default_factory=MilestonesConfig)
    alerts: Annotated[AlertsConfig, RunWide("the hub or `run` sends the alerts of all islands")] = field(
        default_factory=AlertsConfig
    )
    walltime: WalltimeConfig = field(default_factory=WalltimeConfig)
    slurm: SlurmConfig = field(default_factory=SlurmConfig)
    islands: Annotated[list[IslandTable], RunWide(OF_THE_RUN)] = field(default_factory=list)
    base_calls: BaseCalls = field(
        default_factory=BaseCalls, repr=False, compare=False, metadata={"free": True}
    )

    @property
    def table_ids(self) -> list[int]:
        """The ids of the [[islands]] tables, in the order of the file."""
        return [table.id for table in self.islands]

    @property
    def island_ids(self) -> Sequence[int]:
        """The ids of the [[islands]] tables, or without tables those below ``semi_sync.num_islands``."""
        return self.table_ids or range(self.semi_sync.num_islands)

    @property
    def uses_account_token(self) -> bool:
        """Whether the island meets others, and names no token for that."""
        return not (self.semi_sync.traits.standalone or self.transport.token_file)

    @property
    def hub_holds_model(self) -> bool:
        """Whether a hub has the global model, and so keeps milestones of its own."""
        return self.transport.traits.uses_hub and self.semi_sync.traits.shared_anchor

    @property
    def island_sync_every(self) -> int:
        """This island's sync interval: its own if it has one, or else the run's."""
        return self.island.own_sync_every or self.semi_sync.sync_every

    def table_of(self, island: int) -> IslandTable | None:
        """Return an island's [[islands]] table, if it has one."""
        return next((table for table in self.islands if table.id == island), None)

    def site_of(self, island: int) -> str:
        """Return the site that an island's table names, or ""."""
        table = self.table_of(island)
        return table.site if table else ""
