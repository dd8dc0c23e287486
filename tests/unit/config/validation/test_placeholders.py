"""The placeholders that `init --sites` writes are reported before any job is queued, and stop no command."""

import re

import pytest

from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.validation.warnings import placeholder_warnings


@pytest.mark.ci
def test_validate_and_hub_init_name_each_placeholder_once(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    def reported(command):
        assert dispatch(command.split()) == 0
        return sorted(re.findall(r"warning: (\S+): \S+ is a placeholder", "".join(capsys.readouterr())))

    reported("init --sites snellius marenostrum --wan 1Gbit,25ms")
    keys = ["hub.mirrors", "slurm.account", "transport.dir", "transport.urls"]
    assert reported("validate run.toml") == reported("hub init run.toml") == keys
    assert reported("slurm submit sites/island-1/run.toml --island 1 --dry-run") == keys[1:]
    assert reported("plan run.toml --wan 1Gbit,25ms") == []


@pytest.mark.parametrize(
    "host, warns",
    [
        ("your-host.example.org", True),
        ("lighthouse.example.org", True),
        ("hub.myexample.org", False),
        ("hub.example.org.uk", False),
    ],
)
def test_only_the_reserved_domain_is_a_placeholder(tmp_path, host, warns):
    (tmp_path / "run.toml").write_text(f'model.name = "llama3"\nlighthouse.address = "http://{host}:29510"')
    assert bool(list(placeholder_warnings(load_config(tmp_path / "run.toml").config))) == warns
