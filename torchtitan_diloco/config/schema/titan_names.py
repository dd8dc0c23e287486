"""Names that TorchTitan 0.3 and torch take for some settings, known without importing them; a test compares them."""

TEXT_MODELS = ("llama3", "qwen3", "deepseek_v3", "gpt_oss")
"""Modules of `torchtitan.models` that are trained here, and whose config functions can be a base."""

NEW_TEXT_MODELS = ("deepseek_v4", "muse_spark")
"""Those that TorchTitan 0.4 adds."""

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


def is_dataset(name: str) -> bool:
    """Whether TorchTitan's loader has this data set (case-insensitive)."""
    return name.lower() in (*DATASETS, CHAT)


def is_schedule(name: str) -> bool:
    """Whether torch has this pipeline schedule."""
    return name.lower() in {schedule.lower() for schedule in PIPELINE_SCHEDULES}
