"""A second account on this machine follows the same example, against servers that the test has started on loopback."""

import ipaddress
import os
import pwd
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest

from harness.real_run import REPO
from tests.helpers.timeouts import HANG_S, port_of, until, until_ready
from torchtitan_diloco.net import tokens
from torchtitan_diloco.observe.reading import EventTail, read_state

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as a second account")

CONFIG = """\
data.sources = [{{ path = "corpus", prepare_from = "text.txt" }}]
training = {{ seq_len = 32, local_batch_size = 2, steps = 5000, mixed_precision_param = "float32" }}
debug.pace_step_seconds = 0.2
metrics.log_freq = 1
lighthouse.heartbeat_timeout_s = 15
semi_sync = {{ method = "{method}", num_islands = {islands}, sync_every = 4 {more} }}

[model]
name = "llama3"
flavor = "debugmodel"
hf_assets_path = "bundled:bpe2048"
n_layers = 1
dim = 32
n_heads = 2
n_kv_heads = 2
ffn_dim = 64
"""
ALONE = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}


class Account:
    """A user id with a home folder, in which its commands run. ``stack`` ends them."""

    def __init__(self, uid: int, stack: ExitStack) -> None:
        self._uid = uid
        self._stack = stack
        # Not tmp_path, which only the tests' own account can enter.
        self.home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        os.chown(self.home, uid, uid)
        self.token = self.home / ".config/torchtitan-diloco/token"
        self.log = self.home / "commands.log"
        text = "\n\n".join(f"And the king had {count} sons in the land." for count in range(3000))
        (self.home / "text.txt").write_text(text)

    def write(self, method: str, islands: int = 2, more: str = "") -> None:
        (self.home / "run.toml").write_text(CONFIG.format(method=method, islands=islands, more=more))

    def start(self, module: str, *words: str, **variables: str) -> subprocess.Popen[bytes]:
        inherited = {k: v for k, v in os.environ.items() if not k.startswith(("XDG_", "TORCHINDUCTOR_"))}
        del inherited[tokens.FOLDER_VARIABLE]
        own = dict.fromkeys(("HOME", "TMPDIR"), str(self.home)) | {"USER": "someone", "PYTHONPATH": str(REPO)}
        with open(self.log, "ab") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", module, *words], cwd=self.home, env=inherited | own | variables,
                user=self._uid, group=self._uid, extra_groups=[], stdout=log, stderr=log,
            )  # fmt: skip
        self._stack.callback(_kill, process)
        return process

    def command(self, *words: str) -> int:
        return self.start("torchtitan_diloco", *words).wait(HANG_S)

    def serve(self, kind: str) -> list[str]:
        """Start a server, and return the flags that lead an island to it."""
        port_file = self.home / "port"
        words = ["lighthouse", "run.toml", "--bind"]
        if kind == "hub":
            words = ["hub", "serve", "run.toml", "--transport.kind=hub", "--hub.bind"]
        server = self.start("torchtitan_diloco", *words, "127.0.0.1:0", f"--port-file={port_file}")
        url = f"http://127.0.0.1:{port_of(server, port_file, self.log)}"
        return (
            ["--transport.kind=hub", f"--transport.urls={url}"]
            if kind == "hub"
            else [f"--lighthouse.address={url}"]
        )

    def train(self, island: int, *flags: str) -> subprocess.Popen[bytes]:
        words = "--job.config_file=run.toml", f"--island.id={island}", *flags
        return self.start("torchtitan_diloco.train", *words, **ALONE)

    def events(self, island: int, kind: str) -> list[dict[str, Any]]:
        events = EventTail(self.home / f"outputs/run/island-{island}/events.jsonl").read()
        return [event for event in events if event["event"] == kind]

    def await_steps(self, process: subprocess.Popen[bytes], island: int, count: int) -> None:
        wanted = len(self.events(island, "inner")) + count
        until_ready(process, lambda: len(self.events(island, "inner")) >= wanted, self.log)

    def copy_token_from(self, other: "Account") -> Path:
        copy = Path(shutil.copy(other.token, self.home / "run.token"))
        os.chown(copy, self._uid, self._uid)
        return copy


def _kill(process: subprocess.Popen[bytes]) -> None:
    with suppress(psutil.NoSuchProcess):
        for each in [psutil.Process(process.pid), *psutil.Process(process.pid).children(recursive=True)]:
            with suppress(psutil.NoSuchProcess):
                each.kill()
    process.wait()


@pytest.fixture
def accounts() -> Iterator[tuple[Account, Account]]:
    """The owner of a run, and a colleague."""
    taken = {entry.pw_uid for entry in pwd.getpwall()}
    uid = next(uid for uid in range(54321, 60000) if uid not in taken)
    with ExitStack() as stack:
        colleague = Account(uid, stack)
        try:
            can_run = colleague.command("--version") == 0
        except PermissionError:
            can_run = False
        if not can_run:
            pytest.skip("another account cannot read this interpreter or this checkout")
        yield Account(0, stack), colleague


@pytest.mark.parametrize(
    "method, server",
    [
        ("diloco", "lighthouse"),
        ("gossip", "lighthouse"),
        ("sync", "lighthouse"),
        ("diloco", "hub"),
        ("gossip", "hub"),
    ],
)
def test_an_island_joins_only_with_a_copy_of_the_token(accounts, method, server):
    owner, colleague = accounts
    for account in accounts:
        # A run of `sync` needs all of its islands to begin, and admits further ones later.
        account.write(method, *((1, "") if method == "sync" else (2, ', found = "any"')))
    flags = owner.serve(server)
    first = owner.train(0, *flags, "--lighthouse.patience_s=20")
    owner.await_steps(first, 0, 5)

    guest = 0 if method == "sync" else 1
    colleague.train(guest, *flags).wait(HANG_S)
    state = read_state(colleague.home / f"outputs/run/island-{guest}")
    assert (state.state, state.phase) == ("resume", "membership wait"), colleague.log.read_text()
    assert "scp -p HOST:.config/torchtitan-diloco/token NEW_FILE" in state.reason
    assert not colleague.events(guest, "heal") and not colleague.events(guest, "inner")
    owner.await_steps(first, 0, 10)
    assert not owner.events(0, "error")

    if method != "sync":
        copy = colleague.copy_token_from(owner)
        colleague.await_steps(colleague.train(1, *flags, f"--transport.token_file={copy}"), 1, 5)
        assert colleague.events(1, "heal")
    token = owner.token.read_bytes().strip()
    files = [file for account in accounts for file in account.home.rglob("*") if file.is_file()]
    assert {file for file in files if token in file.read_bytes()} <= {
        owner.token,
        colleague.home / "run.token",
    }
    assert owner.token.stat().st_mode & 0o777 == 0o600


def test_a_colleagues_island_does_not_disturb_one_that_waits_for_its_peer(accounts):
    owner, colleague = accounts
    for account in accounts:
        account.write("diloco")
    flags = owner.serve("lighthouse")
    waiting = owner.train(1, *flags)
    stranger = colleague.train(1, *flags)
    until_ready(waiting, lambda: "which has another token" in owner.log.read_text(), owner.log)
    owner.train(0, *flags)
    owner.await_steps(waiting, 1, 5)
    stranger.wait(HANG_S)
    assert not colleague.events(1, "inner")
    assert "has another token than this island" in colleague.log.read_text()


@pytest.mark.parametrize("method", ["diloco", "sync"])
def test_a_local_run_listens_only_on_loopback(accounts, method):
    owner, _ = accounts
    owner.write(method, 1)
    run = owner.start("torchtitan_diloco", "run", "run.toml")
    owner.await_steps(run, 0, 1)
    sockets = [
        each for child in psutil.Process(run.pid).children(True) for each in child.net_connections("tcp")
    ]
    hosts = {each.laddr.ip for each in sockets if each.status == psutil.CONN_LISTEN}
    assert hosts and all(ipaddress.ip_address(host).is_loopback for host in hosts), hosts


def test_the_hub_of_a_local_run_and_its_dashboard_obey_only_their_account(accounts):
    owner, colleague = accounts
    owner.write("decoupled", 1)
    run = owner.start("torchtitan_diloco", "run", "run.toml", "--transport.kind=hub")
    owner.await_steps(run, 0, 5)
    hub = (owner.home / "outputs/run/hub.log").read_text().partition("listens on ")[2].split()[0]
    owner.start("torchtitan_diloco", "status", "outputs/run", "--serve", "--bind=127.0.0.1:0")
    dashboard = until(lambda: owner.log.read_text().partition("dashboard at ")[2].split())[0]

    commands = [("status", hub), ("status", dashboard), ("amend", hub, "--lr-scale=0.5")]
    assert [colleague.command(*words) for words in commands] == [2, 2, 2]
    assert colleague.log.read_text().count("denied access") == 3
    assert httpx.post(f"{hub}/evict/0", trust_env=False).status_code == 403
    assert httpx.get(dashboard, trust_env=False).status_code == 401

    assert [owner.command(*words) for words in commands] == [0, 0, 0], owner.log.read_text()
    reader = owner.token.with_name("reader.token").read_text().strip()
    assert httpx.get(dashboard, auth=("anyone", reader), trust_env=False).status_code == 200
    as_reader = {"authorization": f"Bearer {reader}"}
    assert httpx.post(f"{hub}/evict/0", headers=as_reader, trust_env=False).status_code == 403


def test_a_run_trains_although_the_home_folder_cannot_be_written(accounts):
    _, user = accounts
    user.write("diloco", 1)
    (user.home / ".config").mkdir()  # it belongs to root
    user.await_steps(user.start("torchtitan_diloco", "run", "run.toml", "--transport.kind=hub"), 0, 5)
    (token,) = user.home.glob("outputs/.tokens-*/token")
    assert token.stat().st_mode & 0o777 == 0o600
