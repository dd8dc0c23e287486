"""Models with further losses, integer buffers or adapters train, resume and are scored from their checkpoints."""

from pathlib import Path

import pytest

from tests.helpers import held_out_run, tiny
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util.versions import TITAN_03, installed

SINCE_04 = pytest.mark.skipif(TITAN_03, reason="needs TorchTitan 0.4 or later")
WITH_ATTN_GYM = pytest.mark.skipif(
    not (not TITAN_03 and installed("attn-gym")), reason="needs TorchTitan 0.4 and attn-gym"
)
MTP = "deepseek_v3.deepseek_v3_debugmodel_mtp"
LORA = "torchtitan_recipes.tests.models.llama3:llama3_debugmodel_lora"


@pytest.mark.slow
@pytest.mark.parametrize(
    "model, layers, base",
    [
        pytest.param("deepseek_v4", 3, "", marks=WITH_ATTN_GYM, id="deepseek_v4"),
        pytest.param("muse_spark", 2, "", marks=SINCE_04, id="muse_spark"),
        pytest.param("deepseek_v3", 1, MTP, id="mtp"),
        pytest.param("llama3", 1, LORA, marks=SINCE_04, id="lora"),
    ],
)
def test_a_model_learns_resumes_and_evaluates(model: str, layers: int, base: str, tmp_path: Path) -> None:
    run = held_out_run.write_run(tmp_path / "run", model=model, layers=layers)
    file = run / "config.toml"
    text = file.read_text().replace("job = {", f'job = {{base = "{base}", ')
    file.write_text(text.replace("loss.z_loss = 0.01", "") if base == MTP else text)

    def train(*overrides: str):
        with tiny.single_rank():
            return held_out_run.train(run=str(run), overrides=list(overrides))["logged"]

    assert train()[4] == train("--checkpoint.load_step=4")[0]
    losses, scored = held_out_run.validations(run), held_out_run.evaluate(run)["loss"]
    assert losses[7] < losses[1]
    assert scored == pytest.approx(losses[7], abs=1e-2)


@pytest.mark.skipif(not TITAN_03, reason="later versions chunk this loss")
def test_chunks_are_refused_for_a_loss_that_has_none(tmp_path: Path) -> None:
    run = held_out_run.write_run(tmp_path / "run", model="deepseek_v3", layers=1)
    file = run / "config.toml"
    text = file.read_text().replace("job = {", f'job = {{base = "{MTP}", ')
    file.write_text(text.replace("loss.z_loss = 0.01", "loss.num_chunks = 2"))
    with tiny.single_rank(), pytest.raises(UserError, match=r"loss\.num_chunks: .* not chunked"):
        held_out_run.train(run=str(run), overrides=[])
