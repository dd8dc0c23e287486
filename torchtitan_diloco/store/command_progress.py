"""The files beside the milestones that record how far ``milestones.command`` has come."""

from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from torchtitan_diloco.outer.history.lineage import State, is_ancestor
from torchtitan_diloco.store.folder import MilestonesPaths
from torchtitan_diloco.util.files import write_whole


class Progress(msgspec.Struct):
    """The content of `MilestonesPaths.progress`.

    Attributes:
        done: The ``Milestone.time`` of the latest milestone whose command has ended.
        failure: That command's alert.
        begun: The steps for which a command was started, each with the ``ancestry`` of its milestone.
    """

    done: float = 0.0
    failure: str = ""
    begun: dict[int, dict[str, Any] | None] = {}

    def discarded_steps(self, step: int, outer: State | None) -> list[int]:
        """Return the steps in ``begun`` that are not part of the history of the milestone of ``step``."""
        return sorted(
            each
            for each, state in self.begun.items()
            if each > step or (state and outer and not _precedes(state, outer))
        )

    def succeed(self, step: int, outer: State | None) -> None:
        """Record that the command for a milestone has dealt with the ``discarded_steps``."""
        for each in self.discarded_steps(step, outer):
            del self.begun[each]
        self.begun.setdefault(step, ancestry(outer))


def ancestry(outer: State | None) -> dict[str, Any] | None:
    """Reduce an outer state's description to what shows later whether the run has kept it."""
    if outer is None:
        return None
    fragments = [{"version": each["version"], "lineage": each["lineage"]} for each in outer["fragments"]]
    kept = {key: outer[key] for key in ("slot", "rollbacks", "takeovers") if key in outer}
    return kept | {"fragments": fragments}


def _precedes(earlier: State, later: State) -> bool:
    # An amendment of a stopped run can divide the model into other fragments, whose lineages cannot be compared.
    return len(earlier["fragments"]) != len(later["fragments"]) or is_ancestor(earlier, later)


def progress_in(folder: Path, name: str = MilestonesPaths.progress) -> Progress | None:
    with suppress(OSError, ValueError):
        return msgspec.json.decode((folder / name).read_bytes(), type=Progress)
    return None


def note_elsewhere(folder: Path, step: int, outer: State) -> None:
    """Record that another island runs the command for a milestone, so that `publish` here can name it if it is discarded."""
    progress = progress_in(folder, MilestonesPaths.elsewhere) or Progress()
    progress.succeed(step, outer)
    with suppress(OSError):
        write_whole(MilestonesPaths(folder).elsewhere, [msgspec.json.encode(progress)])


def failure_in(folder: Path) -> str:
    return (progress_in(folder) or Progress()).failure


def forget_command(folder: Path) -> None:
    """End the alert of a command that is no longer set, and let its milestones be pruned."""
    for name in (MilestonesPaths.progress, MilestonesPaths.skipped):
        with suppress(OSError):
            (folder / name).unlink()


def note_skipped(folder: Path, step: int) -> None:
    with suppress(OSError), open(MilestonesPaths(folder).skipped, "a") as file:
        file.write(f"{step}\n")


def take_skipped(folder: Path) -> list[str]:
    """Return the steps that ``note_skipped`` has been given since the last call."""
    with suppress(OSError, ValueError):
        taken = (MilestonesPaths(folder).skipped).replace(folder / f".{MilestonesPaths.skipped}")
        steps = taken.read_text().split()
        taken.unlink()
        return steps
    return []
