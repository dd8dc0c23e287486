"""Local islands get their own GPUs where there are enough."""

import os
from pathlib import Path

import pytest

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.workflows.run import command

CUDA, HIP, ROCR = (f"{name}_VISIBLE_DEVICES" for name in ("CUDA", "HIP", "ROCR"))


@pytest.mark.parametrize(
    "environment, ranks, expected",
    [
        ({CUDA: ""}, [2, 1], [{}, {}]),
        ({CUDA: "-1"}, [1], [{}]),
        ({CUDA: "3"}, [1, 1], [{CUDA: "3"}, {CUDA: "3"}]),
        ({CUDA: "0,1,2,3,4,5,6,7"}, [4, 2], [{CUDA: "0,1,2,3"}, {CUDA: "4,5"}]),
        ({CUDA: "GPU-a, GPU-b,GPU-c,"}, [2, 2], [{CUDA: "GPU-a,GPU-b"}, {CUDA: "GPU-c,GPU-a"}]),
        ({ROCR: "4,5"}, [1, 1], [{ROCR: "4"}, {ROCR: "5"}]),
        ({ROCR: "4,5", HIP: "0,1", CUDA: "0,1"}, [1, 1], [{HIP: "0", CUDA: "0"}, {HIP: "1", CUDA: "1"}]),
    ],
)
def test_visible_gpus_are_divided(
    environment: dict[str, str], ranks: list[int], expected: list[dict[str, str]]
) -> None:
    shares = command.divide_gpus(command.visible_gpus(environment), dict(enumerate(ranks)))
    assert [share.environment for share in shares.values()] == expected


def test_only_ranks_of_different_nccl_groups_share_a_gpu() -> None:
    one = command.Gpus(("0",))
    assert "islands share GPUs" in command.describe_gpus(command.divide_gpus(one, {0: 1, 1: 1}))
    with pytest.raises(UserError, match=r'an island needs 2 GPUs.*CUDA_VISIBLE_DEVICES=""'):
        command.divide_gpus(one, {0: 2})
    with pytest.raises(UserError, match='"nccl" needs 2 GPUs'):
        command.divide_gpus(one, {0: 1, 1: 1}, may_share=False)


def test_without_a_variable_torch_counts_the_gpus(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "DEVICE_FILES", [tmp_path])
    environment = {k: v for k, v in os.environ.items() if k not in (CUDA, HIP, ROCR)} | {
        "PYTHONPATH": str(tmp_path)
    }
    (tmp_path / "torch.py").write_text(
        "class accelerator: is_available, device_count = lambda: True, lambda: 3"
    )
    assert command.visible_gpus(environment).names == ("0", "1", "2")
    (tmp_path / "torch.py").write_text("raise OSError('no libcuda')")
    with pytest.raises(UserError, match="no libcuda"):
        command.visible_gpus(environment)
