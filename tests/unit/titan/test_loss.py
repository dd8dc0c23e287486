"""z-loss matches a NumPy reference, plain and chunked."""

import numpy as np
import pytest
import torch
from torchtitan.components.loss import IGNORE_INDEX, ChunkedLossWrapper, CrossEntropyLoss, MSELoss

from tests.helpers import held_out_run, tiny
from tests.helpers.z_loss import reference
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.model.loss import with_z_loss, z_loss
from torchtitan_diloco.util.versions import TITAN_03

LABELS = np.array([[3, 0, IGNORE_INDEX, 10], [IGNORE_INDEX, 7, 7, 1]])


def normal(*shape: int) -> torch.Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("scale", [1, 300])
def test_the_penalty_matches_numpy(scale: int, dtype: torch.dtype) -> None:
    logits = (scale * normal(2, 4, 11)).to(dtype)
    _, expected, _ = reference(logits.float().numpy(), LABELS, 0.0)
    assert float(z_loss(logits, torch.tensor(LABELS))) == pytest.approx(expected, rel=1e-6)


@pytest.mark.parametrize("chunks", [0, 1, 4])
def test_gradients_include_the_penalty_and_the_value_excludes_it(chunks: int) -> None:
    hidden, head = normal(2, 4, 5).requires_grad_(), torch.nn.Linear(5, 11, bias=False)
    head.weight.data = normal(11, 5)
    config = ChunkedLossWrapper.Config(num_chunks=chunks) if chunks else CrossEntropyLoss.Config()
    loss_fn = with_z_loss(config, 0.1).build()
    if chunks:
        loss_fn.set_lm_head(head)
    inputs, labels = hidden if chunks else head(hidden), torch.tensor(LABELS)
    if not TITAN_03:  # batches are flat
        inputs, labels = inputs.flatten(0, 1), labels.flatten()
    loss, _ = loss_fn(inputs, labels, torch.tensor(6))
    loss.backward()

    x, w = hidden.detach().numpy(), head.weight.detach().numpy()
    entropy, _, gradient = reference(x @ w.T, LABELS, 0.1)
    assert loss.item() == pytest.approx(entropy / 6, rel=1e-6)
    assert np.asarray(hidden.grad) == pytest.approx(gradient @ w / 6, abs=1e-6)
    assert np.asarray(head.weight.grad) == pytest.approx(np.einsum("blv,bld->vd", gradient, x) / 6, abs=1e-6)


@pytest.mark.ci
def test_the_chunked_loss_takes_any_sequence_length(tmp_path) -> None:
    run = held_out_run.write_run(tmp_path / "run")
    with tiny.single_rank():
        done = held_out_run.train(run=str(run), overrides=["--training.seq_len=18", "--training.steps=4"])
    assert len(done["logged"]) == 4


@pytest.mark.ci
def test_the_number_of_chunks_changes_only_the_rounding(tmp_path) -> None:
    def train(chunks: int):
        run = held_out_run.write_run(tmp_path / str(chunks))
        with tiny.single_rank():
            return held_out_run.train(run=str(run), overrides=[f"--loss.num_chunks={chunks}"])["logged"]

    assert np.array(train(1)) == pytest.approx(np.array(train(4)), rel=1e-2)
    with pytest.raises(UserError, match=r"loss\.num_chunks: \(7\) must divide training\.seq_len"):
        train(7)


def test_other_losses_are_refused() -> None:
    with pytest.raises(UserError, match=r"^loss\.z_loss: .*MSELoss"):
        with_z_loss(MSELoss.Config(), 0.1)
