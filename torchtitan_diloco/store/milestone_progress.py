"""The files beside the milestones that record how far ``milestones.command`` has come."""

from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from torchtitan_diloco.outer.history.lineage import State as Description
from torchtitan_diloco.outer.history.lineage import is_ancestor
from torchtitan_diloco.store.folder import MilestonesPaths
from torchtitan_diloco.util.files import write_whole


class MilestoneCommandProgress(msgspec.Struct):
    """How far ``milestones.command`` has come: the content of `MilestonesPaths.progress`.

    Attributes:
        done: The ``Milestone.time`` of the latest milestone whose command has ended.
        failure: That command's alert.
        begun: The steps for which a command was started, each with the ``ancestry`` of its milestone.
    """

    done: float = 0.0
    failure: str = ""
    begun: dict[int, dict[str, Any] | None] = {}

    def discarded_steps(self, step: int, outer: Description | None) -> list[int]:
        """Return the steps in ``begun`` that are not part of the history of the milestone of ``step``."""
        return sorted(
            each
            for each, state in self.begun.items()
            if each > step or (state and outer and not precedes(state, outer))
        )

    def succeed(self, step: int, outer: Description | None) -> None:
        """Record that the command for a milestone has dealt with the ``discarded_steps``."""
        for each in self.discarded_steps(step, outer):
            del self.begun[each]
        self.begun.setdefault(step, ancestry(outer))


def ancestry(outer: Description | None) -> dict[str, Any] | None:
    """Reduce an outer state's description to what shows later whether the run has kept it."""
    if outer is None:
        return None
    fragments = [{"version": each["version"], "lineage": each["lineage"]} for each in outer["fragments"]]
    kept = {key: outer[key] for key in ("slot", "rollbacks", "takeovers") if key in outer}
    return kept | {"fragments": fragments}


def precedes(earlier: Description, later: Description) -> bool:
    # An amendment of a stopped run can divide the model into other fragments, whose lineages cannot be compared.
    return len(earlier["fragments"]) != len(later["fragments"]) or is_ancestor(earlier, later)


def progress_in(folder: Path, name: str = MilestonesPaths.progress) -> MilestoneCommandProgress | None:
    """Return the recorded progress, or None if the file is missing or damaged."""
    with suppress(OSError, ValueError):
        return msgspec.json.decode((folder / name).read_bytes(), type=MilestoneCommandProgress)
    return None


def note_elsewhere(folder: Path, step: int, outer: Description) -> None:
    """Record that another island runs the command for a milestone, so that `publish` here can name it if it is discarded."""
    progress = progress_in(folder, MilestonesPaths.elsewhere) or MilestoneCommandProgress()
    progress.succeed(step, outer)
    with suppress(OSError):  # the record is no reason to stop training
        write_whole(MilestonesPaths(folder).elsewhere, [msgspec.json.encode(progress)])


def command_failure_in(folder: Path) -> str:
    return (progress_in(folder) or MilestoneCommandProgress()).failure


def forget_command(folder: Path) -> None:
    """End the alert of a command that is no longer set, and let its milestones be pruned."""
    for name in (MilestonesPaths.progress, MilestonesPaths.skipped):
        with suppress(OSError):  # it is absent, or the next start tries again
            (folder / name).unlink()


def note_skipped(folder: Path, step: int) -> None:
    """Record that a milestone was pruned while it waited for the command."""
    with suppress(OSError), open(MilestonesPaths(folder).skipped, "a") as file:  # it only feeds a warning
        file.write(f"{step}\n")


def take_skipped(folder: Path) -> list[str]:
    """Return the steps that ``note_skipped`` has been given since the last call."""
    with suppress(OSError, ValueError):  # usually there is no such file
        taken = MilestonesPaths(folder).skipped.replace(folder / f".{MilestonesPaths.skipped}")
        steps = taken.read_text().split()
        taken.unlink()
        return steps
    return []
