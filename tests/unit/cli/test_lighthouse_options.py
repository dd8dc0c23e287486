"""`lighthouse FILE` takes its settings from the run's file, and flags override them."""

import pytest

from torchtitan_diloco.cli.lighthouse import LighthouseOptions, resolve
from torchtitan_diloco.errors import UserError

PLACE = "lighthouse.example.org:4000"


@pytest.fixture
def file(tmp_path):
    file = tmp_path / "run.toml"
    file.write_text(f'[lighthouse]\naddress = "http://{PLACE}"\nheartbeat_timeout_s = 60\n')
    return str(file)


@pytest.mark.parametrize(
    "flags, bind, heartbeat_ms, join_ms",
    [
        ("", PLACE, 60_000, 60_000),
        ("--lighthouse.join_timeout_s 1", PLACE, 60_000, 1000),
        ("--lighthouse.address http://[::1]:7/", "[::1]:7", 60_000, 60_000),
        ("--lighthouse.address=", "127.0.0.1:29510", 60_000, 60_000),
        ("--semi_sync.method sync --transport.exchange_timeout_s 80", PLACE, 60_000, 80_000),
        # A flag also wins if it has its default value.
        ("--bind 127.0.0.1:29510 --join_timeout_s=1", "127.0.0.1:29510", 60_000, 1000),
        ("--heartbeat-timeout-s 5", PLACE, 5000, 5000),
    ],
)
def test_flags_win_over_the_file_and_that_over_the_defaults(file, flags, bind, heartbeat_ms, join_ms):
    options = resolve([file, *flags.split()])[0]
    assert (options.bind, options.heartbeat_timeout_ms, options.join_timeout_ms) == (
        bind,
        heartbeat_ms,
        join_ms,
    )


def test_without_a_file_the_join_timeout_keeps_its_default():
    assert resolve(["--heartbeat-timeout-s", "60"])[0] == LighthouseOptions(heartbeat_timeout_ms=60_000)


def test_settings_that_would_have_no_effect_are_refused(file):
    with pytest.raises(UserError, match="give the run's TOML file too"):
        resolve(["--lighthouse.heartbeat_timeout_s", "60"])
    with pytest.raises(UserError, match="use no Lighthouse"):
        resolve([file, "--transport.kind", "hub"])
