"""Collect the errors from loading a configuration."""

from pathlib import Path

import pytest

from torchtitan_diloco.config.load import ConfigError, load_config


def problems(folder: Path, text: str, *overrides: str) -> list[str]:
    """Write ``text`` to a file in ``folder`` and return one line per error, with the path replaced by FILE."""
    file = folder / "run.toml"
    file.write_text(text)
    with pytest.raises(ConfigError) as caught:
        load_config(file, overrides)
    return [problem.replace(str(file), "FILE") for problem in caught.value.problems]
