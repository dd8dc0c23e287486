"""Trainer settings that an island adds to TorchTitan's configuration."""

from dataclasses import dataclass, field
from typing import Annotated, Any

import tyro

from torchtitan_diloco.config.run_defaults import RunDefaults
from torchtitan_diloco.config.schema.diloco import (
    IslandConfig,
    LighthouseConfig,
    SemiSyncConfig,
    TransportConfig,
    WalltimeConfig,
)
from torchtitan_diloco.config.schema.monitoring import MilestonesConfig
from torchtitan_diloco.config.schema.run import BaseCalls
from torchtitan_diloco.outer.history.stages import Plan
from torchtitan_diloco.titan.api import Trainer


@dataclass(kw_only=True, slots=True)
class IslandTrainerConfig(Trainer.Config):
    """TorchTitan's trainer configuration, extended with island settings."""

    run_name: str = "run"
    """Name of the run; islands with a different name are not members."""
    island: IslandConfig = field(default_factory=IslandConfig)
    """Identity and settings of this island."""
    lighthouse: LighthouseConfig = field(default_factory=LighthouseConfig)
    """Lighthouse (membership) settings."""
    transport: TransportConfig = field(default_factory=TransportConfig)
    """Transport that carries the deltas."""
    semi_sync: SemiSyncConfig = field(default_factory=SemiSyncConfig)
    """Semi-synchronous method and its settings."""
    milestones: MilestonesConfig = field(default_factory=MilestonesConfig)
    """Snapshots of the global state that outlive the checkpoints."""
    walltime: WalltimeConfig = field(default_factory=WalltimeConfig)
    """When the island's job ends."""
    shared_data: bool = True
    """Whether all islands read the same dataset, which TorchTitan's loader then splits among them (data.shared)."""
    loader_ranks: int = 0
    """The data-parallel ranks that the loader is told each island has; 0 = it is not told the island (data.loader_ranks)."""
    freeze: list[str] = field(default_factory=list)
    """Modules that are not trained (model.freeze)."""
    pace_step_seconds: float = 0.0
    """Stretch every inner step to this wall time by sleeping."""
    structured_logs_mb: int = 16
    """MiB of TorchTitan's structured logs that each rank keeps; 0 = all."""
    emulate_bfloat16: bool = False
    """Let Muon multiply in float32 on a CPU without bfloat16 instructions."""
    dump_sends: bool = False
    """Write the parameters at every send."""
    inject_faults: bool = False
    """Inject the faults requested by the file `inject` in the island's folder."""
    token_budget: int | None = None
    """End the run when this many tokens are merged (training.tokens)."""
    cooldown_start: Annotated[int, tyro.conf.Suppress] = 0
    """The merged tokens at which the cooldown of training.cooldown_tokens begins; 0 without one."""
    stage_plan: Annotated[Plan, tyro.conf.Suppress] = field(default_factory=list)
    """The [[stages]] of the file."""
    weights_at: Annotated[tuple[int, ...], tyro.conf.Suppress] = ()
    """The islands that begin with pretrained weights. No other island may then start the run."""
    site: Annotated[str, tyro.conf.Suppress] = ""
    """The island's site, for display."""
    agreement: Annotated[dict[str, Any], tyro.conf.Suppress] = field(default_factory=dict)
    """Settings that must be equal on all islands."""
    defaults: Annotated[RunDefaults, tyro.conf.Suppress] = field(default_factory=RunDefaults)
    """The defaults with which the TOML file was read."""
    inner_settings: Annotated[dict[str, str], tyro.conf.Suppress] = field(default_factory=dict)
    """Settings of the inner optimizer, which monitoring compares between islands."""
    recorded_settings: Annotated[dict[str, Any], tyro.conf.Suppress] = field(default_factory=dict)
    """Settings that each checkpoint stores, so that `export` needs no TOML file."""
    chat_encoding: Annotated[str, tyro.conf.Suppress] = ""
    """How the training data is encoded, if it is a file of conversations."""
    written: Annotated[tuple[str, ...], tyro.conf.Suppress] = ()
    """Dotted keys that the user wrote, as opposed to defaults. TorchTitan could not write a set as JSON."""
    base_calls: Annotated[BaseCalls, tyro.conf.Suppress] = field(default_factory=BaseCalls, compare=False)
    """Spares the comparison of the sites' model code further calls of the user's function."""
    base_notes: Annotated[tuple[str, ...], tyro.conf.Suppress] = ()
    """What the island wraps, replaces or changes in the config of the user's function; empty without such a function."""
