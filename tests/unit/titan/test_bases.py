"""Every job.base that ``validate`` accepts builds its config and its model."""

from pathlib import Path

import pytest
import torch

from torchtitan_diloco import cli
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.catalog import bases
from torchtitan_diloco.configure import trainer_config
from torchtitan_diloco.titan.generate_catalog import without_hardware
from torchtitan_diloco.util.versions import INSTALL_03, TITAN_03


@pytest.mark.sample(4)
@pytest.mark.ci
@pytest.mark.parametrize("base", bases())
def test_a_base_builds_or_is_refused(base: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "run.toml"
    layers = 4 if "671b" in base else 2  # its first three are dense, and expert parallelism needs experts
    file.write_text(
        f'job = {{base = "{base}", require_hf_export = false}}\n'
        f'model = {{n_layers = {layers}, hf_assets_path = "bundled:bpe2048"}}\n'
    )
    if cli.dispatch(["validate", str(file)]):
        assert not TITAN_03 and INSTALL_03 in capsys.readouterr().err
        return
    resolved = load_config(file)
    with without_hardware():
        config = trainer_config(resolved)
    spec = config.model_spec
    assert (spec.name, spec.flavor) == (resolved.config.model.name, resolved.config.model.flavor)
    if (
        resolved.config.parallelism.expert_parallel_comm_backend == "standard"
    ):  # the others need CUDA libraries
        with torch.device("meta"):
            assert len(spec.model.build().layers) == layers


@pytest.mark.ci
@pytest.mark.skipif(not TITAN_03, reason="this base is that of TorchTitan 0.3")
def test_the_export_check_passes_over_a_model_that_only_compute_nodes_can_build(tmp_path: Path) -> None:
    file = tmp_path / "run.toml"
    file.write_text('job.base = "qwen3.qwen3_moe_deepep"\nmodel.hf_assets_path = "bundled:bpe2048"\n')
    assert cli.dispatch(["validate", str(file)]) == 0
