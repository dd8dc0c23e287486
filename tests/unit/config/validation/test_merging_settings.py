"""``validate`` reports merge settings that are invalid, unused or costly."""

import pytest

from torchtitan_diloco.cli import dispatch


@pytest.mark.parametrize(
    "text, code, message",
    [
        ('merge.rules = [{match = "(", method = "rda"}]', 2, "rules[0].match: must be a regular expression"),
        ('merge.rules = [{match = "a", method = "isoc"}]', 2, 'did you mean "iso_c"'),
        ('optimizer_state.wire = "int8"', 2, "bf16"),
        ('method = "sync"\noptimizer_state.exp_avg = 3', 2, "exp_avg: is not supported"),
        ('method = "sync"\nmerge.consensus = true', 2, "consensus: is not supported"),
        ('merge.rules = [{match = "layers", method = "iso_c"}]', 0, 'warning: semi_sync.merge: "iso_c"'),
        ("merge.dare_drop = 0.5", 0, "dare_drop: has no effect"),
        ("outer.beta2 = 0.5", 0, "beta2: has no effect"),
        ('outer.name = "adamw"\nouter.lr = 0.7', 0, "likely to diverge"),
    ],
)
def test_validate_names_the_setting(text, code, message, tmp_path, capsys):
    file = tmp_path / "run.toml"
    file.write_text(f'[model]\nname = "llama3"\nflavor = "8B"\n[semi_sync]\n{text}')
    assert dispatch(["validate", str(file)]) == code
    assert message in "".join(capsys.readouterr())
