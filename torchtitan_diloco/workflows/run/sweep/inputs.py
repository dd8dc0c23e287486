"""The files that decide a run's result besides its settings and corpora: the code and the initial weights."""

import ast
import hashlib
import importlib.util
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Self

import xxhash

from torchtitan_diloco.config.parsing.reader import island_configs
from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.errors import UserError, os_reason
from torchtitan_diloco.outer.registry import SHIPPED, module_of_plugin
from torchtitan_diloco.util.files import files_below

LIBRARIES = ("torchtitan_diloco", "torchtitan")
"""These count only in a checkout, so that a sweep outlasts the installation of a new release."""
NOTES = (".json", ".jsonl", ".log", ".md")
"""A milestone gains such files after it is saved, for instance its scores."""

Version = tuple[int, int]
"""A file's size and the time of its last change, which spare a second reading."""


@dataclass(frozen=True, slots=True)
class Inputs:
    """The state of a run's input files.

    Attributes:
        digest: Of their contents; "" if there are none. Comments in the user's own code do not count.
        changed_at: The epoch time of the latest change to any of them.
    """

    digest: str
    changed_at: float

    @classmethod
    def of(cls, config: RunConfig) -> Self:
        """Raises UserError if one of the files cannot be read."""
        views = [config, *island_configs(config)]
        try:
            own = _own_code({name for view in views for name in _named_modules(view)})
            others = {file for name in LIBRARIES for file in _sources(name, with_installed=False)}
            others |= {file for view in views for file in _model_files(view)}
            digests = [_parsed(file, _version(file))[0] for file in own]
            digests += [_content_digest(file, _version(file)) for file in others]
            changed_at = max((file.stat().st_ctime for file in own | others), default=0.0)
        except OSError as error:
            raise UserError(
                f"{error.filename} cannot be read ({os_reason(error)}), so the sweep cannot tell whether it has changed"
            ) from None
        return cls(
            hashlib.sha256(repr(sorted(digests)).encode()).hexdigest()[:8] if digests else "", changed_at
        )


def _named_modules(config: RunConfig) -> Iterator[str]:
    """Yield the modules of the user's config function and of the run's plug-ins."""
    if is_user_base(config.job.base):
        yield config.job.base.partition(":")[0]
    for setting in SHIPPED:
        if module := module_of_plugin(setting, get(config, setting)):
            yield module


def _own_code(modules: Iterable[str]) -> set[Path]:
    """Return the files of these modules' packages, and of whatever they import from outside the installed packages."""
    seen = {module.partition(".")[0] for module in modules} - set(LIBRARIES)
    pending = [file for name in seen for file in _sources(name)]
    found = set(pending)
    while pending:
        file = pending.pop()
        for name in _parsed(file, _version(file))[1] - {*seen, *LIBRARIES, *sys.stdlib_module_names}:
            seen.add(name)
            files = _sources(name, with_installed=False)
            pending += files
            found.update(files)
    return found


def _sources(name: str, *, with_installed: bool = True) -> list[Path]:
    """List the Python files of a top-level module or package, without importing it."""
    try:
        spec = importlib.util.find_spec(name)
    except (ImportError, ValueError):  # such as __main__
        return []
    if spec is None:
        return []
    places = [Path(place) for place in spec.submodule_search_locations or filter(None, [spec.origin])]
    places = [place for place in places if with_installed or not _is_installed(place)]
    files = (file for place in places for file in (place.rglob("*.py") if place.is_dir() else [place]))
    return [file for file in files if file.suffix == ".py" and file.is_file()]


def _is_installed(path: Path) -> bool:
    return not {"site-packages", "dist-packages"}.isdisjoint(path.parts)


def _model_files(config: RunConfig) -> Iterator[Path]:
    """Yield the files of the initial weights, and the one that gives the model's shape."""
    if start := config.checkpoint.initial_load_path:
        yield from (file for file in files_below(Path(start)) if file.suffix not in NOTES)
    elif config.checkpoint.initial_load_in_hf:
        yield from Path(config.model.hf_assets_path).glob("*.safetensors")
    if config.model.hf_config:
        shape = Path(config.model.hf_config)
        yield shape / "config.json" if shape.is_dir() else shape


def _version(file: Path) -> Version:
    status = file.stat()
    return status.st_size, status.st_ctime_ns


@cache
def _content_digest(file: Path, version: Version) -> str:
    with file.open("rb") as content:
        return f"{file.name} {hashlib.file_digest(content, xxhash.xxh3_128).hexdigest()}"  # type: ignore[arg-type]


@cache
def _parsed(file: Path, version: Version) -> tuple[str, frozenset[str]]:
    """Return the digest of a module's statements, and the top-level names that it imports."""
    with suppress(SyntaxError, ValueError):  # the run may never import this file
        tree = ast.parse(file.read_bytes())
        nodes = list(ast.walk(tree))
        names = [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
        names += [
            node.module
            for node in nodes
            if isinstance(node, ast.ImportFrom) and node.module and not node.level
        ]
        digest = xxhash.xxh3_128_hexdigest(ast.unparse(tree).encode(errors="replace"))
        return f"{file.name} {digest}", frozenset(name.partition(".")[0] for name in names)
    return _content_digest(file, version), frozenset()
