"""The hub that `run` starts listens on loopback and does not use the public certificate."""

from pathlib import Path

import pytest

from torchtitan_diloco.cli.arguments import split_overrides
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.workflows.run import server
from torchtitan_diloco.workflows.run.server import require_server, server_of


def test_it_uses_neither_certificate_nor_tokens(tmp_path: Path) -> None:
    file = tmp_path / "config.toml"
    file.write_text(
        '[hub]\ncert = "hub.pem"\nkey = "hub.key"\ntokens = "tokens.toml"\n'
        'worker_urls = ["https://a:1"]\nworker_secret = "secret"\n'
    )
    _, overrides = split_overrides(server.hub(tmp_path).command[2:])
    settings = load_config(file, overrides).config.hub
    assert (settings.cert, settings.key, settings.tokens, settings.worker_urls) == ("", "", "", [])


def test_an_address_that_does_not_answer_is_refused_unless_a_proxy_or_another_one_may(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name in ("http_proxy", "https_proxy", "all_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)
    monkeypatch.setattr(server, "REACH_WAIT_S", 0.1)
    config = RunConfig()
    config.transport.kind, config.transport.urls = "hub", ["http://127.0.0.1:1"]
    with pytest.raises(UserError, match=r"transport\.urls: nothing answers"):
        require_server(config, server_of(config))
    monkeypatch.setenv("HTTPS_PROXY", "http://proxy.site:3128")
    require_server(config, server_of(config))
    monkeypatch.delenv("HTTPS_PROXY")
    config.transport.urls.append("http://127.0.0.1:2")
    require_server(config, server_of(config))


def test_an_address_with_a_password_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "run.toml"
    file.write_text('[transport]\nkind = "hub"\nurls = ["https://me:secret@hub.example.org"]\n')
    with pytest.raises(UserError, match="without user or password"):
        load_config(file)
