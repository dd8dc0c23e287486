"""``store.folder`` alone spells the names in a run folder, and lists only what belongs to the run."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from torchtitan_diloco.store import folder
from torchtitan_diloco.store.folder import (
    Entry,
    HubPaths,
    IslandPaths,
    RunPaths,
    island_of,
    step_folders,
)

PACKAGE = Path(folder.__file__).parents[1]
CLASSES = [each for each in vars(folder).values() if isinstance(each, type)]
NAMES = {
    getattr(each, key) for each in CLASSES for key, value in vars(each).items() if isinstance(value, Entry)
}
NAMES -= {"lighthouse.address"}  # also a setting

# A name with a dot counts wherever it stands. A plain word, such as "stop", counts only as a part of a path.
FILES = "|".join(re.escape(Path(name).name) for name in NAMES if "." in name)
WORDS = "|".join(name for name in NAMES if "." not in name)
IN_TEXT = re.compile(rf"(?<![\w.}}-])({FILES})(?!\w)|(?<![\w-])(island|step)-(?![a-z])")
IN_PATH = re.compile(rf"(^|/)({WORDS})(/|$)")

OTHER_FOLDERS = {
    "util/files.py": {".lock"},  # of a corpus
    "data/manifest.py": {"state.json"},  # of a Hugging Face dataset
    "hub/setup/folder.py": {".lock"},  # of the folder that `hub init` writes
}


def spelled_names(source: str) -> Iterator[str]:
    """Yield the names that the strings spell, except in docstrings."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    paths = {node.right for node in nodes if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Div)}
    for node in nodes:
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith(("glob", "Path", "with_name")):
            paths.update(node.args)
    parts = {part for path in paths if isinstance(path, ast.JoinedStr) for part in path.values}
    for node in nodes:
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
            is_path = node in paths or node in parts
            if found := IN_TEXT.search(node.value) or (is_path and IN_PATH.search(node.value)):
                yield found[0]


def test_no_other_module_spells_the_names():
    found = {}
    for file in PACKAGE.rglob("*.py"):
        module = file.relative_to(PACKAGE).as_posix()
        if module != "store/folder.py" and not module.startswith("standalone/"):
            found[module] = set(spelled_names(file.read_text()))
    assert {module: names for module, names in found.items() if names} == OTHER_FOLDERS


@pytest.mark.parametrize(
    "source, is_spelled",
    [
        ('run / f"island-{i}"', True),
        ('run.glob("step-*")', True),
        ('run / "logs"', True),
        ('run.glob(f"{name}/checkpoint/*")', True),
        ('say(f"{run} has no config.toml")', True),
        ('event == "checkpoint"', False),
        ('say("give --step-s")', False),
        ('"""Read events.jsonl."""', False),
    ],
)
def test_the_check_tells_paths_from_words(source, is_spelled):
    assert any(spelled_names(source)) == is_spelled


def test_islands_are_listed_by_id_without_copies_and_files(tmp_path):
    for name in ("island-10", "island-2", "island-2.old", "island-x"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "events.jsonl").touch()
    (tmp_path / "island-0").mkdir()
    (tmp_path / "island-3").touch()
    run = RunPaths(tmp_path)
    assert list(run.island_folders()) == [0, 2, 10]
    assert run.island_files(IslandPaths.events) == {i: run.island(i).events for i in (2, 10)}
    assert RunPaths(tmp_path / "absent").island_folders() == {}


def test_a_dump_folder_of_another_name_is_its_own_run():
    assert RunPaths.of_island(Path("out/run/island-3")).path == Path("out/run")
    assert RunPaths.of_island(Path("out/mine")).path == Path("out/mine")
    assert island_of("out/mine") is None


def test_steps_are_listed_by_number(tmp_path):
    for name in ("step-10", "step-9", "step-9.copy", "unfinished-step-11"):
        (tmp_path / name).mkdir()
    assert [path.name for path in step_folders(tmp_path)] == ["step-9", "step-10"]
    found = step_folders(tmp_path, with_unfinished=True)
    assert [path.name for path in found] == ["step-9", "step-10", "unfinished-step-11"]


def test_the_hubs_own_reports_are_no_islands(tmp_path):
    hub = HubPaths(tmp_path)
    hub.reports.mkdir()
    for file in (hub.own_report, hub.run_report, hub.island_report(4)):
        file.touch()
    assert hub.island_reports() == {4: tmp_path / "reports/island-4.json"}
