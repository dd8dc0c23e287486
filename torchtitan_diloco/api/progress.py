"""Show a child's output, with one progress bar in place of the launcher's periodic lines."""

import re
import sys

_PROGRESS = re.compile(
    r"\[(?P<time>[\d:]+)\] island (?P<island>\d+) [^:]+: step (?P<step>\d+)"
    r"(/(?P<steps>\d+)| \((?P<percent>[\d.]+)% of the budget\)), loss (?P<loss>[^,]+),"
)
"""A line of ``workflows.run.display.View``."""
BAR_WIDTH = 24


class Output:
    """Prints lines to ``sys.stdout``, which is all that a notebook shows. A file or a pipe gets them unchanged."""

    def __init__(self) -> None:
        self._can_redraw = "ipykernel" in sys.modules or getattr(sys.stdout, "isatty", bool)()
        self._islands: dict[str, tuple[float, str]] = {}
        self._drawn = 0  # the length of the bar on the last line

    def show(self, line: str) -> None:
        found = _PROGRESS.match(line) if self._can_redraw else None
        erase = f"\r{' ' * self._drawn}\r" if self._drawn else ""
        text = self._bar(found) if found else line
        self._drawn = len(text) if found else 0
        print(erase + text, end="", flush=True)  # noqa: T201

    def _bar(self, found: re.Match[str]) -> str:
        """Describe the most advanced island."""
        own = int(found["step"]) / int(found["steps"]) if found["steps"] else float(found["percent"]) / 100
        self._islands[found["island"]] = min(own, 1.0), f"step {found['step']}, loss {found['loss']}"
        share, figures = max(self._islands.values())
        return f"{share:4.0%} |{'#' * round(share * BAR_WIDTH):<{BAR_WIDTH}}| {found['time']}, {figures}"
