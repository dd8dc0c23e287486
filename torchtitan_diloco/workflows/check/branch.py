"""Compare a branch with the run that it starts from: the model as the job will, and the learning rate."""

import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from torchtitan_diloco.config.hf_config import chosen_rope
from torchtitan_diloco.config.schema.fields import as_data
from torchtitan_diloco.config.schema.own_tokenizer import own_tokenizer
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.config.tokenizer import tokenizer_folder
from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.outer.history.amendments import LR_SCALE
from torchtitan_diloco.outer.identity import identity_in
from torchtitan_diloco.store.branch_point import SETTING, BranchPoint
from torchtitan_diloco.store.commit_marker import read_marker
from torchtitan_diloco.store.folder import StepPaths
from torchtitan_diloco.store.model_record import ModelRecord
from torchtitan_diloco.titan.checkpoint.weight_files import Unchecked
from torchtitan_diloco.workflows.check.model import blank_model

LARGE_JUMP = 3.0
"""A first learning rate above this many times the origin's last one gets a note."""


def model_changes(config: RunConfig, point: BranchPoint, record: ModelRecord | None) -> str:
    """Return the intended changes of the model, or "". Raises UserError for those that the job would refuse.

    Building the model takes seconds, so that needs a setting or a file of the tokenizer to differ.
    """
    trained = record.identity if record else identity_in(point.hub_settings)
    if not trained or ("training.chat_encoding" not in trained and _is_unchanged(config, point)):
        return ""
    try:
        spec = blank_model(config).spec
    except UserError:  # another check reports why, or only the compute nodes can build the model
        return ""
    from torchtitan_diloco.titan.checkpoint.model_check import check_branch
    from torchtitan_diloco.titan.model.identity import (
        architecture,  # imports TorchTitan, so it must come second
    )

    # What this machine cannot tell is taken to be as in the origin, and is left to the job.
    now = {**trained, **architecture(spec), **_tokenizer_identity(config)}
    allowed = [name for name in config.checkpoint.allow_changes if name in now or name.startswith("model.")]
    try:
        return check_branch(now, point, chosen_rope(config.model), allowed)
    except UserError as error:
        if not is_user_base(config.job.base):
            raise
        raise Unchecked(str(error)) from error  # the user's function may depend on the job's environment


def _is_unchanged(config: RunConfig, point: BranchPoint) -> bool:
    """Return whether the origin has this file's [model] and tokenizer files, and nothing else can change the model."""
    from torchtitan_diloco.data.preparing.tokenizer import read_tokenizer_files

    if config.checkpoint.allow_changes or is_user_base(config.job.base):
        return False
    with suppress(UserError):
        record = ModelRecord.read(point.stored.folder, point.stored.files, SETTING)
        if record is None or record.settings.get("job", {}).get("base") != config.job.base:
            return False
        ignored = dict.fromkeys(("hf_assets_path", "flavor_version"))
        files = read_tokenizer_files(tokenizer_folder(config.model.hf_assets_path))
        has_same_settings = record.settings["model"] | ignored == as_data(config.model) | ignored
        return bool(has_same_settings) and files == record.tokenizer
    return False


def _tokenizer_identity(config: RunConfig) -> Mapping[str, Any]:
    from torchtitan_diloco.data.reading.chat import chat_file
    from torchtitan_diloco.workflows.export.trained import tokenizer_of

    if own_tokenizer(config):
        return {}
    found = tokenizer_of(config)
    if config.data.sources or chat_file(config.training) is None:
        found.pop("tokenizer.chat_template", None)
    else:
        found["training.chat_encoding"] = config.training.chat_encoding
    return found


def rate_jump(config: RunConfig, point: BranchPoint, keeps_step: bool) -> Iterator[Finding]:
    """Note a first learning rate far above the origin's last one. Records from before 0.6.0 lack the run's schedule."""
    settings = point.settings()
    if (
        "lr_scheduler" not in settings
        or is_user_base(config.job.base)
        or is_user_base(settings["job"]["base"])
    ):
        return  # the user's function may bring its own schedule
    own = {name: as_data(getattr(config, name)) for name in ("optimizer", "lr_scheduler", "training")}
    if not (step := point.progress(_saved_step(point))):
        return  # an export does not record its step
    tokens = point.merged_tokens()
    last = _rate(settings, max(0.0, _position(settings, step, tokens, point.budget()) - 1))
    first = _rate(own, _position(own, step, tokens) if keeps_step else 0)
    scale = point.amended().get(LR_SCALE, (1.0, 1.0))[1]
    last *= scale
    if (
        keeps_step
        and config.checkpoint.initial_load_amendments
        and config.optimizer.lr == settings["optimizer"]["lr"]
    ):
        first *= scale
    if first > LARGE_JUMP * last and (keeps_step or config.lr_scheduler.warmup_steps <= 1):
        yield Finding(
            f"{SETTING}: the learning rate jumps from {last:.2g} in the origin's last step to {first:.2g} in the "
            "branch's first step",
            "if that is not intended, branch from before the decay, or lower optimizer.lr, or warm up again from step 0",
            severity="note",
        )


def _saved_step(point: BranchPoint) -> int:
    stored = point.stored
    return read_marker(stored.folder).step if StepPaths(stored.folder).commit_marker.exists() else 0


def _position(settings: Mapping[str, Any], step: int, tokens: int | None, budget: int | None = None) -> float:
    """Return the position in the schedule, which follows the merged tokens if there is a budget."""
    training = settings["training"]
    budget = budget or training.get("tokens")
    return float(training["steps"] * tokens / budget if budget and tokens else step)


def _rate(settings: Mapping[str, Any], position: float) -> float:
    """Return the rate after ``position`` steps of TorchTitan's warm-up, stable and decay phases, to within one step."""
    schedule = settings["lr_scheduler"]
    end = schedule.get("total_steps") or settings["training"]["steps"]
    warmup = min(schedule["warmup_steps"], end)
    ratio = schedule.get("decay_ratio")
    start = max(warmup, 0 if ratio is None else end * (1 - ratio))
    share = min(1.0, max(0.0, position - start) / (end - start)) if end > start else 0.0
    shapes = {"sqrt": 1 - math.sqrt(share), "cosine": (1 + math.cos(math.pi * share)) / 2}
    least = schedule["min_lr_factor"]
    decayed = least + (1 - least) * shapes.get(schedule.get("decay_type"), 1 - share)
    return float(settings["optimizer"]["lr"] * ((position + 1) / warmup if position < warmup else decayed))
