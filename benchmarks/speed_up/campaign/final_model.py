"""Read the newest model from the sites' checkpoints, and count the tokens that have reached it."""

import warnings
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch.distributed.checkpoint as dcp

from benchmarks.speed_up.campaign.arms import STEP_TOKENS
from benchmarks.speed_up.programs import own_weights
from benchmarks.speed_up.workloads import Weights, titan_model
from harness.events import events
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.outer.history.lineage import tokens_of
from torchtitan_diloco.workflows.export.checkpoints import newest, reading
from torchtitan_diloco.workflows.export.model import BlankModel


class FinalModel(NamedTuple):
    """``steps`` is the progress in the unit of `Campaign.possible_steps`."""

    weights: Weights
    tokens: int
    steps: float


def our_model(islands: Sequence[Path], config: RunConfig) -> FinalModel:
    """Return what `export` writes at the site that is furthest ahead."""
    saved = [newest(island.parent, config, None, None) for island in islands if events(island, "checkpoint")]
    checkpoint = max(saved, key=lambda each: each.rank())
    model = titan_model(config, seed=0)
    with reading(checkpoint):
        parts = BlankModel(config).global_parameters(checkpoint)
        model.load_state_dict({name: tensor for part in parts for name, tensor in part.items()})
    tokens = tokens_of(checkpoint.outer["outer"]) / config.semi_sync.fragments
    return FinalModel(own_weights(model), round(tokens), tokens / STEP_TOKENS)


def stock_checkpoints(islands: Iterable[Path]) -> dict[int, Path]:
    """Return TorchTitan's complete checkpoints in these islands' folders, by step."""
    folders = (path.parent for island in islands for path in island.glob("checkpoint/step-*/.metadata"))
    return {int(folder.name.removeprefix("step-")): folder for folder in folders}


def stock_model(islands: Sequence[Path], config: RunConfig) -> FinalModel:
    step, folder = max(stock_checkpoints(islands).items())
    model = titan_model(config, seed=0)
    state = model.state_dict()
    with warnings.catch_warnings(action="ignore"):
        dcp.load(state, checkpoint_id=str(folder), no_dist=True)
    model.load_state_dict(state)
    commits = surviving(event for island in islands for event in events(island, "round"))
    tokens = (
        sum(commit["tokens"] for commit in commits if commit["step"] <= step) / config.semi_sync.fragments
    )
    return FinalModel(own_weights(model), round(tokens), step)


def surviving(commits: Iterable[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Leave out the ``round`` events of TorchFT's sites that a restart from an earlier checkpoint has undone."""
    kept: list[Mapping[str, Any]] = []
    for commit in sorted(commits, key=lambda each: each["t"]):
        # The sites of one quorum commit the same digest at the same step.
        while kept and kept[-1]["step"] >= commit["step"] and kept[-1]["digest"] != commit["digest"]:
            kept.pop()
        kept.append(commit)
    return kept
