"""Let the processes of a local run use the plug-ins that the caller has imported but not installed."""

from collections.abc import Sequence
from pathlib import Path

from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.registry import EXTENSIBLE, MERGE, SHIPPED, installed, registered_by


def declare_plugins(folder: Path) -> None:
    """Write entry points for the caller's plug-ins, which count as installed wherever ``folder`` is on sys.path."""
    lines = []
    for setting in EXTENSIBLE:
        lines.append(f"[torchtitan_diloco.{setting}]")
        for name, module in registered_by(setting).items():
            if not _obstacle(setting, name, module) and not installed(setting)[name]:
                lines.append(f"{name} = {module}")
    package = folder / "local_plugins-0.dist-info"
    package.mkdir()
    (package / "METADATA").write_text("Name: local-plugins\nVersion: 0\n")
    (package / "entry_points.txt").write_text("\n".join(lines), encoding="utf-8")


def require_importable(file: str | Path, settings: Sequence[str]) -> None:
    """Raise UserError if the run uses a plug-in that only the caller's process can have."""
    for setting in EXTENSIBLE:
        for name, module in registered_by(setting).items():
            obstacle = _obstacle(setting, name, module)
            if obstacle and name in _used_names(file, settings, setting):
                raise UserError(f'{setting}: "{name}" {obstacle}')


def _obstacle(setting: str, name: str, module: str) -> str:
    """Say why other processes cannot use a plug-in, and what to do; "" if they can."""
    if name in SHIPPED[setting] and not installed(setting)[name]:
        return "is a built-in name, so the islands would ignore your code; restart Python and register another name"
    if module == "__main__":
        return (
            "is registered by this script or notebook, which the islands cannot import; move the code to a file such as "
            "my_plugin.py (in a notebook, begin its cell with `%%writefile my_plugin.py`), and `import my_plugin`"
        )
    return ""


def _used_names(file: str | Path, settings: Sequence[str], setting: str) -> set[str]:
    config = load_config(file, settings).config
    groups = config.semi_sync.merge.rules if setting == MERGE else []
    return {get(config, setting), *(group.method for group in groups)}
