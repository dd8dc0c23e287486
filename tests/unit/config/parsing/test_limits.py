"""Oversized configurations are refused early, and an ASCII locale causes no crash."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from torchtitan_diloco.config.load import ConfigError, load_config


@pytest.mark.parametrize(
    "text, count, message",
    [
        ("#" * 300_000, 1, "is larger than 256 KiB"),
        ("a." * 40 + "a = 1", 1, "more than 32 levels"),
        ("".join(f"k{i} = 1\n" for i in range(5000)), 51, "stopped after 50 errors"),
    ],
    ids=["size", "depth", "errors"],
)
def test_a_limit_is_named(tmp_path: Path, text: str, count: int, message: str) -> None:
    (tmp_path / "a.toml").write_text(text)
    with pytest.raises(ConfigError, match=message) as caught:
        load_config(tmp_path / "a.toml")
    assert len(caught.value.problems) == count


def test_a_repeated_list_option_is_noted(tmp_path: Path) -> None:
    (tmp_path / "a.toml").touch()
    loaded = load_config(tmp_path / "a.toml", ["--compile.components=model", "--compile.components=loss"])
    assert (
        "--compile.components is repeated; only the last list is used; give all items in one list"
        in loaded.notes
    )


@pytest.mark.parametrize("key, code", [("description", 0), ("dump_folder", 2)])
def test_non_ascii_text_under_an_ascii_locale(tmp_path: Path, key: str, code: int) -> None:
    (tmp_path / "a.toml").write_text(
        f'[model]\nname = "llama3"\nflavor = "debugmodel"\nhf_assets_path = "bundled:bpe2048"\n[job]\n{key} = "café"',
        encoding="utf-8",
    )
    done = subprocess.run(
        [
            sys.executable,
            "-c",
            "from torchtitan_diloco.cli import main; main()",
            "validate",
            tmp_path / "a.toml",
            "--all",
        ],
        env=os.environ | {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONIOENCODING": ""},
        capture_output=True,
        text=True,
    )
    assert done.returncode == code, done.stderr
    assert "caf\\xe9" in done.stdout + done.stderr
