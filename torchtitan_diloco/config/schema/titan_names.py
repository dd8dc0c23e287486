"""The names that TorchTitan and torch accept for some settings, so that neither is imported. A test compares them."""

from pathlib import Path

from torchtitan_diloco import assets
from torchtitan_diloco.util.versions import TITAN_03, TITAN_04

CATALOG_FILE = Path(assets.__file__).parent / "torchtitan.json"
"""The catalog of models and config functions; see `catalog`."""
CATALOG_ADDITIONS = CATALOG_FILE.with_name("torchtitan_04.json" if TITAN_04 else "torchtitan_05.json")
"""The families and flavors that 0.4 or 0.5 adds. Everything else means there what it does on 0.3."""

TEXT_MODELS = ("llama3", "qwen3", "deepseek_v3", "gpt_oss")
"""Modules of `torchtitan.models` that are trained here, and whose config functions can be a base."""

NEW_TEXT_MODELS = ("deepseek_v4", "muse_spark")
"""Those that TorchTitan 0.4 adds."""

TRANSFORMERS = "transformers"
"""The model.name of a model that TorchTitan's backend for that package builds from a config.json."""

CHAT = "chat"
"""The data set whose path is a file of conversations."""

DATASETS = ("c4", "c4_test", "c4_validation")
"""Data sets of TorchTitan's own loader."""

TEST_SET = "tests/assets/c4_test"
"""Path of "c4_test", relative to the working directory; the other data sets are downloaded."""

PIPELINE_SCHEDULES = (
    "1F1B",
    "Interleaved1F1B",
    "GPipe",
    "LoopedBFS",
    "InterleavedZeroBubble",
    "PipelineScheduleSingle",
    "PipelineScheduleMulti",
    "ZBVZeroBubble",
    "DualPipeV",
)
"""Schedule names of torch.distributed.pipelining (case-insensitive)."""


def text_models() -> tuple[str, ...]:
    """Names that model.name can have with the installed TorchTitan."""
    return TEXT_MODELS if TITAN_03 else TEXT_MODELS + NEW_TEXT_MODELS


def is_user_base(name: str) -> bool:
    """Whether job.base names a function in the user's module, as "module:function"."""
    return ":" in name


def is_dataset(name: str) -> bool:
    """Whether TorchTitan's loader has this data set (case-insensitive)."""
    return name.lower() in (*DATASETS, CHAT)


def is_schedule(name: str) -> bool:
    """Whether torch has this pipeline schedule."""
    return name.lower() in {schedule.lower() for schedule in PIPELINE_SCHEDULES}
