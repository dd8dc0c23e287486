"""The config.toml that `run` gives its islands."""

from pathlib import Path

import pytest

from torchtitan_diloco.cli.run import request_of
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.workflows.run.launch import _config_text

KEY = "training.mixed_precision_param"


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    "text, overrides, chosen",
    [
        ("", [], False),
        ('job.base = "llama3.llama3_debugmodel"', [], False),
        (f'{KEY} = "bfloat16"', [], True),
        ("", [f"--{KEY}", "bfloat16"], True),
        (f'[[islands]]\nid = 0\n{KEY} = "bfloat16"\n[[islands]]\nid = 1', [], True),
        (f'[[islands]]\nid = 0\n[[islands]]\nid = 1\n{KEY} = "bfloat16"', [], False),
    ],
)
def test_bfloat16_counts_as_chosen_only_if_the_user_set_it(
    tmp_path: Path, text: str, overrides: list[str], chosen: bool
) -> None:
    file = tmp_path / "run.toml"
    file.write_text(f'model = {{ flavor = "debugmodel", hf_assets_path = "bundled:bpe2048" }}\n{text}\n')
    request = request_of(file, overrides, islands=None, ranks=None, max_restarts=0, fresh=False)
    file.write_text(_config_text(request))
    assert load_config(file).config == request.config
    assert (KEY in load_config(file, ["--island.id", "0"]).written) == chosen
