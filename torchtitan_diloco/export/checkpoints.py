"""Select a checkpoint to export and read its global parameters."""

import json
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from torch.distributed.checkpoint.api import CheckpointException

from torchtitan_diloco.checkpoint import commit_marker
from torchtitan_diloco.checkpoint.dcp_metadata import accept_newer_metadata
from torchtitan_diloco.checkpoint.outer import parts_by_tensor
from torchtitan_diloco.config.parsing.expansion import require_expanded
from torchtitan_diloco.config.parsing.islands import for_island
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.digest import Checksum
from torchtitan_diloco.outer.fragments import Fragment, Piece
from torchtitan_diloco.outer.lineage import tokens_of

AT_ONCE = 1 << 24
"""Values that are read at once."""


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A complete checkpoint of an island, with file hashes and outer state metadata (empty if absent)."""

    island: int
    step: int
    folder: Path
    files: commit_marker.Files
    outer: Mapping[str, Any] = field(default_factory=dict)

    @property
    def anchors(self) -> bool:
        """Whether anchors are stored; otherwise the island's parameters are the global ones."""
        return "outer" in self.outer

    def rank(self) -> tuple[int, int, int]:
        """Return the sort key across islands: most committed tokens, then latest step."""
        return tokens_of(self.outer["outer"]) if self.anchors else 0, self.step, -self.island


def newest(run: Path, config: RunConfig, island: int | None, step: int | None) -> Checkpoint:
    """Return the checkpoint with the most progress, optionally restricted to an island and a step.

    Raises:
        UserError: No checkpoint matches; the message lists the alternatives.
    """
    folders = {int(p.name[7:]): p for p in run.glob("island-*") if p.name[7:].isdigit() and p.is_dir()}
    if not folders:
        raise UserError(
            f"RUN: {run} holds no islands; give the folder of a run, <job.dump_folder>/<job.name>"
        )
    if island is not None and island not in folders:
        raise UserError(f"--island: {run} has no island {island}; available islands: {_listed(folders)}")
    if island is None and config.semi_sync.traits.standalone and len(folders) > 1:
        raise UserError(
            f'--island: the islands of this run have trained on their own (semi_sync.method = "none"); choose one of '
            f"{_listed(folders)}"
        )
    found: list[Checkpoint] = []
    for number, folder in folders.items() if island is None else [(island, folders[island])]:
        own = for_island(config, number) if config.islands else config
        require_expanded(own, ["checkpoint.folder"])
        for one in commit_marker.checkpoints(folder / own.checkpoint.folder):
            if one.seal:
                found.append(Checkpoint(number, one.seal.step, one.path, one.seal.files, _outer(one.path)))
    whose = f"island {island} of {run}" if island is not None else str(run)
    if not found:
        raise UserError(f"RUN: {whose} has no complete checkpoint")
    # Use save order: after a rewind, a higher step may belong to discarded history.
    fitting: dict[int, Checkpoint] = {}
    for checkpoint in found:
        if step in (None, checkpoint.step):
            fitting.setdefault(checkpoint.island, checkpoint)
    if not fitting:
        raise UserError(
            f"--step: {whose} has no checkpoint of step {step}; available steps: {_listed(c.step for c in found)}"
        )
    return max(fitting.values(), key=Checkpoint.rank)


@contextmanager
def reading(checkpoint: Checkpoint) -> Iterator[None]:
    """Context for using torch's distributed checkpoints in one process. Turns their failures into UserError."""
    accept_newer_metadata()
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", message="torch.distributed is")
            yield
    except CheckpointException as error:
        raise UserError(
            f"RUN: {checkpoint.folder} cannot be read; give another --step or --island"
        ) from error


def _listed(numbers: Any) -> str:
    return ", ".join(map(str, sorted(set(numbers))))


def _outer(folder: Path) -> dict[str, Any]:
    try:
        return dict(json.loads((folder / "outer.json").read_text()))
    except FileNotFoundError:
        return {}
    except ValueError as error:
        raise UserError(
            f"RUN: {folder}/outer.json is damaged ({error}); give another --step or --island"
        ) from error


class Anchors:
    """The global parameters in a checkpoint, read from the disk tensor by tensor."""

    def __init__(self, checkpoint: Checkpoint, fragments: Sequence[Fragment]) -> None:
        """Verify the anchors. Raises UserError if a fragment is missing or does not match its digest."""
        self._files: dict[str, Path] = {}
        self._pieces: dict[str, list[tuple[int, Piece]]] = {}
        for fragment in fragments:
            for piece in fragment.pieces:
                self._pieces.setdefault(piece.spec.name, []).append((fragment.index, piece))
        try:
            for path in checkpoint.folder.glob("*.safetensors"):
                with safe_open(path, "pt") as file:
                    self._files |= dict.fromkeys(file.keys(), path)
            self._parts = parts_by_tensor(self._files)
            for fragment, entry in zip(fragments, checkpoint.outer["outer"]["fragments"], strict=True):
                checksum = Checksum()
                for values in self._read(fragment.index, 0, fragment.numel):
                    checksum.add(values.numpy())
                if checksum.digest() != entry["digest"]:
                    raise ValueError(f"fragment {fragment.index} does not match its digest")
        except (OSError, SafetensorError, ValueError, KeyError) as error:
            raise UserError(
                f"RUN: the outer part of {checkpoint.folder} is damaged ({error}); give another --step or --island"
            ) from error

    def __contains__(self, name: str) -> bool:
        return name in self._pieces

    def _read(self, fragment: int, start: int, stop: int) -> Iterator[torch.Tensor]:
        parts = self._parts[f"anchor.{fragment}"]
        for (first, name), following in zip(parts.items(), [*list(parts)[1:], stop], strict=True):
            end = min(following, stop) - first
            for begin in range(max(start - first, 0), end, AT_ONCE):
                # Reopen for each chunk, or the mapped pages would count toward this process's memory.
                with safe_open(self._files[name], "pt") as file:
                    yield file.get_slice(name)[begin : min(begin + AT_ONCE, end)]

    def read_into(self, name: str, tensor: torch.Tensor) -> None:
        """Fill a whole tensor with the values of the parameter ``name``."""
        for fragment, piece in self._pieces[name]:
            target = (tensor[piece.start : piece.stop] if piece.spec.shape else tensor).view(-1)
            offset = 0
            for values in self._read(fragment, piece.offset, piece.offset + piece.numel):
                target[offset : offset + values.numel()].copy_(values)
                offset += values.numel()
