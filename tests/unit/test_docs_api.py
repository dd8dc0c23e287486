"""Check the supported names and run the small plug-ins of the guide. tests/integration/test_plugins.py trains the others."""

import importlib
import re
from pathlib import Path

import pytest
import torch

from tests.helpers.plugins import FILES, PAGE, REPO, scratch_packages
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.outer.codec import registry as codecs
from torchtitan_diloco.outer.merge.registry import merge_rule, merge_tensor
from torchtitan_diloco.outer.merge.rules import MergeContext
from torchtitan_diloco.outer.registry import EXTENSIBLE, MERGE, WIRE

QUICKSTART = REPO / "train_configs" / "quickstart.toml"


@pytest.fixture
def install(tmp_path: Path):
    with scratch_packages(tmp_path) as install:
        yield install


def test_the_guide_names_every_extension_point() -> None:
    assert [setting for setting in EXTENSIBLE if setting not in PAGE] == []


def test_example_rule_loads_by_entry_point_and_merges(install) -> None:
    install(MERGE, "median", FILES["median_rule.py"])
    rule = merge_rule(load_config(QUICKSTART, [f"--{MERGE}", "median"]).config.semi_sync.merge.method)
    deltas = [torch.tensor([value]) for value in (1.0, 9.0, 2.0)]
    assert merge_tensor(rule, deltas, [1 / 3] * 3, MergeContext()).item() == 2


def test_example_codec_loads_by_entry_point_and_merges(install) -> None:
    install(WIRE, "fp16", FILES["fp16_codec.py"])
    config = load_config(QUICKSTART, [f"--{WIRE}", "fp16"]).config
    plan = codecs.make_codec(config.semi_sync.codec.wire).prepare(101, cached_values=32)
    assert plan.nbytes == 202
    values, merged = torch.linspace(-1, 1, 101), torch.empty(101)
    unaligned = torch.empty(plan.nbytes + 1, dtype=torch.uint8)[1:]
    plan.encode(values, unaligned)
    plan.weighted_sum([unaligned, unaligned], [0.25, 0.5], merged)
    assert torch.equal(merged, 0.75 * values.half().float())


@pytest.mark.slow  # imports TorchTitan
def test_supported_names_exist() -> None:
    rows = re.findall(r"^\| `([\w.]+)` \| ([^|]+) \|", PAGE.partition("## Supported names")[2], re.M)
    assert rows
    for path, listed in rows:
        module = importlib.import_module(f"torchtitan_diloco.{path}")
        for name in re.findall(r"`(\w+)`", listed):
            assert hasattr(module, name), f"{path}.{name}"
