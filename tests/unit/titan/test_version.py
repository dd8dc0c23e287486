"""Wrong pairs of TorchTitan and PyTorch, and checkpoints of another PyTorch."""

import pickle
import tomllib
from pathlib import Path
from unittest import mock

import pytest
from packaging.requirements import Requirement
from torch.distributed.checkpoint.metadata import TensorProperties

from harness.real_run import QUICKSTART, REPO
from tests.helpers import checkpointed_island
from torchtitan_diloco import cli
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util import versions


@pytest.mark.parametrize(
    "torchtitan, torch",
    [
        ("0.3.0", "2.14.1"),
        ("0.3.1", "2.16.0+rocm7.2"),
        ("0.4.0", "2.15.0a0+git1"),
        ("0.5.0", "2.16.0"),
        ("", "2.14.1"),
    ],
)
def test_supported_pairs_pass(torchtitan: str, torch: str) -> None:
    assert versions.pair_problem(torchtitan, torch) == ""


@pytest.mark.parametrize("command", ["validate", "run"])
@pytest.mark.parametrize(
    "torchtitan, torch", [("0.4.0", "2.14.1"), ("0.3.0", "2.9.1"), ("0.5.0", "2.15.0"), ("0.6.0", "2.16.0")]
)
def test_a_wrong_pair_gets_one_line(
    command: str,
    torchtitan: str,
    torch: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(versions, "installed", {"torchtitan": torchtitan, "torch": torch}.get)
    assert cli.dispatch([command, str(QUICKSTART)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert f"TorchTitan {torchtitan}" in line and "pip install" in line


def test_the_package_admits_exactly_the_supported_versions() -> None:
    """Installing it then keeps any of them, and the newest TorchTitan and PyTorch, which it takes by default, work."""
    lines = tomllib.loads((REPO / "pyproject.toml").read_text())["project"]["dependencies"]
    wanted = {each.name: each.specifier for each in map(Requirement, lines)}
    newest_torch = [each for each in (f"2.{minor}.0" for minor in range(40)) if each in wanted["torch"]][-1]
    for torchtitan in (f"0.{minor}.0" for minor in range(20)):
        assert (torchtitan in wanted["torchtitan"]) == (not versions.pair_problem(torchtitan, newest_torch))


def save_with_properties(folder: Path, *added: object) -> None:
    original = TensorProperties.__getstate__
    dump = pickle.dump

    def extended(*arguments: object) -> None:
        with mock.patch.object(TensorProperties, "__getstate__", lambda self: (*original(self)[:5], *added)):
            dump(*arguments)

    with mock.patch("pickle.dump", extended):
        checkpointed_island.train(folder, 4)


def test_a_checkpoint_with_the_strides_of_torch_2_15_resumes(tmp_path: Path) -> None:
    save_with_properties(tmp_path, None)
    assert len(checkpointed_island.train(tmp_path, 6)["logged"]) == 2


def test_unknown_metadata_is_blamed_on_the_pytorch_version(tmp_path: Path) -> None:
    save_with_properties(tmp_path, None, "future")
    with pytest.raises(UserError, match=r"checkpoint\.folder: .*needs a newer PyTorch"):
        checkpointed_island.train(tmp_path, 6)
