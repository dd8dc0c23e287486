"""Lighthouse reachability is checked and reported before any slow import."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import Unanswered, UserError
from torchtitan_diloco.net import reachability
from torchtitan_diloco.store.events import write_json
from torchtitan_diloco.util.process import LAUNCHER_PID

QUICKSTART = Path(__file__).parents[3] / "train_configs" / "quickstart.toml"


class Clock:
    def __init__(self) -> None:
        self.seconds = 0.0
        self.said: list[str] = []

    def wait(self, config: RunConfig) -> None:
        reachability.await_lighthouse(config, self.said.append, now=lambda: self.seconds, sleep=self.sleep)

    def sleep(self, seconds: float) -> None:
        self.seconds += seconds


@pytest.fixture
def config() -> RunConfig:
    config = RunConfig()
    config.semi_sync.method = "diloco"
    config.lighthouse.address = "http://127.0.0.1:9"
    return config


def test_one_that_is_there_costs_no_word(config: RunConfig) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        config.lighthouse.address = f"http://127.0.0.1:{server.getsockname()[1]}"
        clock = Clock()
        clock.wait(config)
    assert clock.said == [] and clock.seconds == 0


@pytest.mark.parametrize("patience_s, limit_s", [(600.0, 30), (4.0, 4)])
def test_one_that_is_not_there_is_reported_at_once_and_refused_in_time(
    config: RunConfig, patience_s: float, limit_s: int
) -> None:
    config.lighthouse.patience_s = patience_s
    clock = Clock()
    with pytest.raises(UserError) as caught:
        clock.wait(config)
    where = "http://127.0.0.1:9"
    assert clock.said == [
        f"waiting at most {limit_s} s for the Lighthouse at {where} (lighthouse.address): Connection refused"
    ]
    assert str(caught.value) == (
        f"lighthouse.address = {where}: no Lighthouse answers there within {limit_s} s (Connection refused); start one with "
        "`torchtitan-diloco lighthouse` or correct the address"
    )
    assert clock.seconds == pytest.approx(limit_s, abs=1)


def test_one_that_comes_a_little_later_is_waited_for(
    config: RunConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = iter(["Connection refused"] * 5 + [""])
    monkeypatch.setattr(reachability, "why_unreachable", lambda address: next(answers))
    clock = Clock()
    clock.wait(config)
    assert len(clock.said) == 1 and clock.seconds == 5 * reachability.RETRY_S


@pytest.mark.parametrize(
    "address, message",
    [
        ("", "lighthouse.address is empty; start one with `torchtitan-diloco lighthouse`"),
        ("http://host", "lighthouse.address = http://host; write it as http://HOST:PORT"),
    ],
)
def test_what_is_no_address_is_refused_without_waiting(config: RunConfig, address: str, message: str) -> None:
    config.lighthouse.address = address
    clock = Clock()
    with pytest.raises(UserError, match=message):
        clock.wait(config)
    assert clock.said == [] and clock.seconds == 0


def test_a_run_that_needs_none_is_not_asked(config: RunConfig) -> None:
    config.lighthouse.address = ""
    for method, kind in (("none", "gloo"), ("diloco", "memory"), ("of_a_third_party", "gloo")):
        config.semi_sync.method, config.transport.kind = method, kind
        Clock().wait(config)


@pytest.mark.parametrize("state", ["running", "done"])
def test_the_trainer_refuses_before_it_imports_anything_slow(tmp_path: Path, state: str) -> None:
    """Unless the island has finished: then there may be nobody left to meet."""
    island = tmp_path / "outputs" / "trial" / "island-0"
    island.mkdir(parents=True)
    write_json(island / "state.json", {"state": state})
    program = (
        "import sys; from torchtitan_diloco import train\n"
        "try: train.find_lighthouse(train.load_config(sys.argv[1], sys.argv[2:]))\n"
        "except train.UserError as error: print(error)\n"
        "print('torch' in sys.modules)"
    )
    arguments = ["--job.name", "trial", "--lighthouse.address", "http://127.0.0.1:9"]
    done = subprocess.run(
        [sys.executable, "-c", program, str(QUICKSTART), *arguments, "--lighthouse.patience_s", "0.6"],
        cwd=tmp_path, env={**os.environ, "RANK": "0"}, capture_output=True, text=True, timeout=HANG_S, check=True,
    )  # fmt: skip
    refused = ["lighthouse.address = http://127.0.0.1:9: no Lighthouse answers there within 0.6 s"]
    lines = done.stdout.splitlines()
    assert lines[-1] == "False"
    assert [line.partition(" (")[0] for line in lines[:-1]] == (refused if state == "running" else [])


@pytest.fixture
def address_file(config: RunConfig, tmp_path: Path) -> Path:
    config.job.dump_folder = str(tmp_path.parent)
    config.job.name = tmp_path.name
    return tmp_path / "lighthouse.address"


def test_the_address_file_names_a_moved_lighthouse_except_under_run(
    config: RunConfig, address_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert reachability.moved_address(config) == ""
    address_file.write_bytes(b"\xef\xbb\xbf http://[::1]:7\r\n")
    assert reachability.moved_address(config) == "http://[::1]:7"
    monkeypatch.setenv(LAUNCHER_PID, "1")
    assert reachability.moved_address(config) == ""


@pytest.mark.parametrize(
    "content", [b"", b"http://a", b"a:1", b"http://a:1\n2", b"http://a:99999", b"http://\xff:1"]
)
def test_a_wrong_address_file_is_an_error_that_may_pass(
    config: RunConfig, address_file: Path, content: bytes
) -> None:
    address_file.write_bytes(content)
    with pytest.raises(Unanswered, match="must hold only the Lighthouse's address"):
        reachability.moved_address(config)
