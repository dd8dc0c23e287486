"""TorchTitan's own config functions pass through `with_diloco` unchanged, apart from what the notes name."""

import dataclasses
import importlib
import inspect
import pkgutil
import re
from pathlib import Path

import pytest
from torchtitan.models.common.decoder import Decoder

from torchtitan_diloco.config_registry import with_diloco
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.titan.generate_catalog import without_hardware
from torchtitan_diloco.titan.model.registry import comm_backend
from torchtitan_diloco.util.versions import TITAN_03

pytestmark = pytest.mark.ci

PACKAGES = (
    ("torchtitan.models",) if TITAN_03 else ("torchtitan_recipes.tests.models", "torchtitan_recipes.models")
)
WRAPPED = {"", "metrics", "tokenizer", "validator", "checkpoint"}
if not TITAN_03:
    WRAPPED |= {
        "checkpointer",
        "training",
        "optim",
        *(f"model.{name}.feed_forward.router" for name in ("layers", "mtp_layers")),
    }
CHANGED = {"dump_folder", "checkpoint.enable", "checkpoint.last_save_model_only"}
if not TITAN_03:  # a disabled component is an object instead of None, and a CPU does not compile
    CHANGED.add("checkpointer.last_save_model_only")
    CHANGED |= {"checkpointer", "validator", "model.local_compile.regions", "model.local_compile_regions"}


def shipped_functions():
    for package in PACKAGES:
        for family in pkgutil.iter_modules(importlib.import_module(package).__path__):
            try:
                module = importlib.import_module(
                    f"{package}.{family.name}{'.config_registry' if TITAN_03 else ''}"
                )
            except ImportError:  # not a model, or it needs a package that TorchTitan does not require
                continue
            for name, function in vars(module).items():
                if inspect.isfunction(function) and function.__module__ == module.__name__ and name[0] != "_":
                    parameters = inspect.signature(function).parameters.values()
                    if all(each.default is not each.empty for each in parameters):
                        yield pytest.param(function, id=f"{module.__name__.partition('.')[2]}.{name}")


def compare(theirs, ours, path, wrapped, changed):
    """Add the path of each subclass to ``wrapped``, and of each other difference to ``changed``."""
    if dataclasses.is_dataclass(theirs) and isinstance(ours, type(theirs)):
        if type(ours) is not type(theirs):
            wrapped.add(path)
        for name in (field.name for field in dataclasses.fields(theirs)):
            below = f"{path}.{name}".lstrip(".")
            compare(getattr(theirs, name, None), getattr(ours, name, None), below, wrapped, changed)
    elif type(theirs) is type(ours) is list and len(theirs) == len(ours):
        for pair in zip(theirs, ours, strict=True):
            compare(*pair, path, wrapped, changed)
    elif len({(type(each), re.sub(r"0x[0-9a-f]+", "", repr(each))) for each in (theirs, ours)}) > 1:
        changed.add(path)


@pytest.mark.sample(8)
@pytest.mark.parametrize("function", list(shipped_functions()))
def test_a_function_differs_only_in_what_the_notes_name(function, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    cpu.install()
    with without_hardware():
        try:
            theirs = function()
        except (ImportError, ValueError, AssertionError, RuntimeError, OSError) as error:
            pytest.skip(f"TorchTitan cannot call it on this machine: {error}")
        model = theirs.model_spec.model if TITAN_03 else getattr(theirs, "model", None)
        if not isinstance(model, Decoder.Config):
            pytest.skip("not a decoder model")
        Path(theirs.hf_assets_path).mkdir(parents=True, exist_ok=True)
        Path(theirs.hf_assets_path, "tokenizer.json").write_text("{}")
        Path("run.toml").write_text('job.dump_folder = "outputs"')
        try:
            ours = with_diloco(function, "run.toml")
        except SystemExit:
            refusal = capsys.readouterr().err
            assert not TITAN_03 and re.search(
                "which islands do not support|not supported with TorchTitan", refusal
            ), refusal
            return
    wrapped, changed = set(), set()
    compare(theirs, ours, "", wrapped, changed)
    degrees = (ours.parallelism.context_parallel_degree, ours.parallelism.expert_parallel_degree)
    # Islands cannot use CUDA graphs with that backend, or with these kinds of parallelism.
    if comm_backend(ours.model_spec) == "hybridep" or max(degrees) > 1:
        allowed = CHANGED | {path for path in changed if re.search("(cuda|accelerator)_graph", path)}
    else:
        allowed = CHANGED
    assert wrapped <= WRAPPED and changed <= allowed
    named = set(re.findall(r"[\w.]+", " ".join(ours.base_notes)))
    assert {path or "trainer" for path in wrapped | changed} <= named
