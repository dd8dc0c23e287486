"""Check the supported names and run the plug-in example of docs/api.md."""

import importlib
import re
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.outer import registry as names
from torchtitan_diloco.outer.codec import registry as codecs

REPO = Path(__file__).parents[2]
PAGE = (REPO / "docs" / "api.md").read_text(encoding="utf-8")
FILES = dict(re.findall(r"^```\w+\n# (\S+)\n(.*?)^```$", PAGE, re.M | re.S))


@pytest.fixture
def plugin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Lay out the example as an installed package, and unregister it afterwards."""
    (tmp_path / "fp16_codec.py").write_text(FILES["fp16_codec.py"])
    project = tomllib.loads(FILES["pyproject.toml"])["project"]
    [(group, entries)] = project["entry-points"].items()
    [(name, module)] = entries.items()
    info = tmp_path / "fp16_codec-0.1.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Name: {project['name']}\nVersion: {project['version']}\n")
    (info / "entry_points.txt").write_text(f"[{group}]\n{name} = {module}\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(codecs._CODECS, "entries", dict(codecs._CODECS.entries))
    monkeypatch.setitem(names._added, names.WIRE, set(names._added[names.WIRE]))
    yield
    sys.modules.pop(module, None)


@pytest.mark.usefixtures("plugin")
def test_example_codec_loads_by_entry_point_and_merges() -> None:
    overrides = PAGE.partition("run quickstart.toml")[2].splitlines()[0].split()
    config = load_config(REPO / "train_configs" / "quickstart.toml", overrides).config
    plan = codecs.make_codec(config.semi_sync.codec.wire).prepare(101, cached_values=32)
    assert plan.nbytes == 202
    values, merged = torch.linspace(-1, 1, 101), torch.empty(101)
    unaligned = torch.empty(plan.nbytes + 1, dtype=torch.uint8)[1:]
    plan.encode(values, unaligned)
    plan.weighted_sum([unaligned, unaligned], [0.25, 0.5], merged)
    assert torch.equal(merged, 0.75 * values.half().float())


@pytest.mark.slow  # imports TorchTitan
def test_supported_names_exist() -> None:
    rows = re.findall(r"^\| `([\w.]+)` \| ([^|]+) \|", PAGE, re.M)
    assert rows
    for path, listed in rows:
        module = importlib.import_module(f"torchtitan_diloco.{path}")
        for name in re.findall(r"`(\w+)`", listed):
            assert hasattr(module, name), f"{path}.{name}"
