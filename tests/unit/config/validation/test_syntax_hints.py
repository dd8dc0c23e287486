"""Syntax errors name characters that come from pasting and are hard to see."""

from pathlib import Path

import pytest

from torchtitan_diloco.config.load import ConfigError, load_config


@pytest.mark.parametrize(
    "text, hint",
    [
        ('[job]\nname =\u00a0"a"', ":2: .*no-break space"),
        ("[job]\nname = \u201ca\u201d", ":2: .*left double quotation mark"),
        ('[job]\rname = "a"', ":1: .*LF line endings"),
        ("[[stages]]\nweights = { math = 10% }", ':2: .*write "10%" in quotes'),
    ],
)
def test_the_character_is_named(text: str, hint: str, tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_bytes(text.encode())
    with pytest.raises(ConfigError, match=hint):
        load_config(tmp_path / "run.toml")
