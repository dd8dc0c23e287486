"""The plug-ins that the manual shows, and a way to install plug-ins for one test."""

import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from torchtitan_diloco.config import traits
from torchtitan_diloco.exchange import find_transport, transport
from torchtitan_diloco.outer import registry
from torchtitan_diloco.outer.codec import registry as codecs
from torchtitan_diloco.outer.merge import registry as rules
from torchtitan_diloco.outer.optim import registry as optimizers

REPO = Path(__file__).parents[2]
GUIDE = REPO / "docs" / "guides" / "extending.md"
PAGE = GUIDE.read_text(encoding="utf-8")

Install = Callable[[str, str, str], None]
"""Takes a setting, a plug-in's name and the source of its module."""


def files_in(page: str) -> dict[str, str]:
    """Return the code blocks that begin with a comment that names a file."""
    return dict(re.findall(r"^```\w+\n# (\S+)\n(.*?)^```$", page, re.M | re.S))


FILES = files_in(PAGE)


def write_package(folder: Path, setting: str, name: str, source: str) -> None:
    """Lay out the installed package NAME-plugin in a folder for ``sys.path``."""
    (info := folder / f"{name}_plugin-0.1.dist-info").mkdir(parents=True)
    (folder / f"{name}_plugin.py").write_text(source)
    (info / "METADATA").write_text(f"Name: {name}-plugin\nVersion: 0.1\n")
    (info / "entry_points.txt").write_text(f"[torchtitan_diloco.{setting}]\n{name} = {name}_plugin\n")


@contextmanager
def scratch_packages(folder: Path) -> Iterator[Install]:
    """Yield a function that installs a plug-in below ``folder``. Afterwards this process has forgotten all of them."""
    find_transport("hub")  # the built-in ones register themselves only once
    with pytest.MonkeyPatch.context() as patch:
        for each in (optimizers._OPTIMIZERS, transport._TRANSPORTS, codecs._CODECS, rules._RULES):
            patch.setattr(each, "entries", dict(each.entries))
        patch.setattr(registry, "_added", {setting: {*names} for setting, names in registry._added.items()})
        names = []

        def install(setting: str, name: str, source: str) -> None:
            write_package(folder / name, setting, name, source)
            patch.syspath_prepend(folder / name)
            names.append(name)

        try:
            yield install
        finally:
            for name in names:
                sys.modules.pop(f"{name}_plugin", None)
                traits.TRANSPORTS.pop(name, None)
                traits._TRANSPORT_OPTIONS.pop(name, None)
