"""The section "One sync" of docs/architecture.md names the functions and threads through which a real delta passes."""

import ast
import re
import threading
from pathlib import Path

import pytest
import torch
from torch import nn

import torchtitan_diloco
from tests.helpers.methods import method_of
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.config.schema.diloco import IslandConfig, SemiSyncConfig, TransportConfig
from torchtitan_diloco.exchange.gloo.transport import GlooTransport

pytestmark = pytest.mark.ci

PACKAGE = Path(torchtitan_diloco.__file__).parent
REPO = Path(__file__).parents[3]
SECTION = (REPO / "docs/architecture.md").read_text().split("## One sync")[1].split("\n## ")[0]


def documented_calls():
    rows = re.findall(r"^\|[^|]*\| (\w+) \| `(\S+)` \| (.+) \|$", SECTION, re.MULTILINE)
    return [(thread, file, name) for thread, file, names in rows for name in re.findall(r"`(\S+)`", names)]


def calls_of_one_sync(folder, lighthouse):
    """Return (thread, file, function) for each call within the package, of two islands that sync once."""
    calls = []

    def record(frame, event, _):
        code = frame.f_code
        if event == "call" and code.co_filename.startswith(f"{PACKAGE}/"):
            thread = threading.current_thread().name
            calls.append((thread, code.co_filename.removeprefix(f"{PACKAGE}/"), code.co_qualname))

    joined = threading.Barrier(2, action=calls.clear, timeout=HANG_S)
    synced = threading.Barrier(2, timeout=HANG_S)
    versions = []

    def train(island):
        model = nn.Linear(4, 4)
        method = method_of(
            model,
            SemiSyncConfig(sync_every=1, num_islands=2),
            folder,
            lambda merge: GlooTransport(IslandConfig(id=island), lighthouse, TransportConfig(), merge),
            island=island,
        )
        method.join(0)
        joined.wait()
        with torch.no_grad():
            model.weight += 1
        method.after_inner_step(1, tokens=8)
        versions.append(method.outer.states[0].version)
        synced.wait()
        method.leave("failure")  # at once, without waiting for the peer
        method.setup.trace.close()

    threading.setprofile(record)
    try:
        threads = [threading.Thread(target=train, args=(i,), name="training", daemon=True) for i in range(2)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(HANG_S)
    finally:
        threading.setprofile(None)
    assert versions == [1, 1]
    return calls


def test_a_real_sync_calls_the_functions_of_the_table_in_its_order_and_threads(tmp_path, patient_lighthouse):
    documented = documented_calls()
    assert len(documented) > 15
    first_calls = dict.fromkeys(calls_of_one_sync(tmp_path, patient_lighthouse))
    assert [call for call in first_calls if call in documented] == documented


def test_the_text_names_only_functions_and_classes_that_exist():
    names = set(re.findall(r"`([A-Z]\w+)(?:\.(\w+))?`", SECTION))
    assert len(names) > 15
    for file in PACKAGE.rglob("*.py"):
        source = file.read_text()
        if any(f"class {owner}" in source for owner, _ in names):
            for node in ast.parse(source).body:
                if isinstance(node, ast.ClassDef):
                    names -= {(node.name, getattr(member, "name", "")) for member in [None, *node.body]}
    assert not names


def test_the_readme_and_the_contributing_guide_name_the_same_five_files():
    def linked_sources(text):
        return re.findall(r"\]\((\S+\.py)\)", text)

    files = linked_sources((REPO / "CONTRIBUTING.md").read_text())[:5]
    assert files == linked_sources((REPO / "README.md").read_text())
    assert len(files) == 5 and all((REPO / file).is_file() for file in files)
