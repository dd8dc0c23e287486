"""`hub init`, `add`, `revoke` and `renew`, against a running hub."""

import shutil
import ssl
import subprocess
import tomllib
from contextlib import chdir, contextmanager
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
from cryptography import x509

from tests.helpers.timeouts import HANG_S, until
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.http.auth import Access
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.hub.workers.pool import WorkerLost
from torchtitan_diloco.hub.workers.process import PoolConfig, WorkerEndpoint, WorkerServer, start_pool
from torchtitan_diloco.net.http.client import INCARNATION, ISLAND, RUN
from torchtitan_diloco.net.tokens import read_token, read_tokens

INIT = "init hub --host 127.0.0.1 --host localhost --name run --islands 2"


def hub(words):
    return dispatch(["hub", *words.split()])


def contents(folder):
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


@pytest.fixture(autouse=True)
def initialized(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert hub(INIT) == 0


def test_a_new_hub_keeps_milestones():
    assert load_config("hub/hub.toml").config.milestones.interval == 1000


@contextmanager
def serving(kind="hub"):
    hub = load_config("hub/hub.toml").config.hub
    files = {name: str(Path("hub", getattr(hub, name)).resolve()) for name in ("tokens", "cert", "key")}
    if kind == "hub":
        server = HubServer(
            "127.0.0.1", 0, "run", Timeouts(), access=Access(read_tokens(files["tokens"])), **files
        )
    else:
        server = WorkerServer(WorkerEndpoint("127.0.0.1", 0, "run", "parts", **files), "s" * 16)
    thread = HubServer.in_thread(server)
    try:
        yield server
    finally:
        server.stop()
        thread.join()


def is_accepted(server, island, token):
    """Connect as strictly as Python 3.13 does, with what the site of island 0 has."""
    context = ssl.create_default_context(cafile="hub/sites/island-0/ca-run.pem")
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    headers = {"authorization": f"Bearer {token}", RUN: "run", ISLAND: str(island), INCARNATION: "a"}
    path = "/parts/absent" if isinstance(server, WorkerServer) else "/log/absent"
    reply = httpx.get(server.url + path, headers=headers, verify=context, trust_env=False, timeout=HANG_S)
    assert reply.is_error and "error" in reply.json()
    return reply.status_code not in (403, 429)


def token_of(island):
    return read_token(f"hub/sites/island-{island}/island-run.token")


def served_certificate(server):
    return x509.load_pem_x509_certificate(ssl.get_server_certificate(("127.0.0.1", server.port)).encode())


def test_files_are_private_and_a_site_gets_only_its_own_secret():
    assert [path for path in Path("hub").rglob("*") if path.stat().st_mode & 0o077] == []
    site = b"".join(contents("hub/sites/island-1").values()).decode()
    tokens = tomllib.loads(Path("hub/tokens.toml").read_text())
    assert [name for name, token in tokens.items() if token in site] == [
        "island-1"
    ] and "PRIVATE KEY" not in site
    with chdir("hub/sites/island-1"):
        config = load_config("settings.toml").config
    assert (config.job.name, config.transport.urls) == (
        "run",
        ["https://127.0.0.1:29520", "https://localhost:29520"],
    )


@pytest.mark.ci
@pytest.mark.parametrize("kind", ["hub", "worker"])
def test_a_running_server_follows_added_and_revoked_tokens(kind):
    with serving(kind) as server:
        revoked = token_of(1)
        assert is_accepted(server, 1, revoked) and not is_accepted(server, 0, revoked)
        assert hub("add hub 7") == hub("revoke hub 1") == 0
        until(lambda: not is_accepted(server, 1, revoked))
        assert is_accepted(server, 7, token_of(7)) and is_accepted(server, 0, token_of(0))
    assert not Path("hub/sites/island-1/island-run.token").exists()


def test_evict_needs_the_operators_token_and_a_member(capsys):
    with serving() as server:
        evict = f"evict {server.url} 1 --ca-file hub/ca.pem --token-file hub/"
        assert hub(evict + "reader.token") == 2 and "the operator token" in capsys.readouterr().err
        assert hub(evict + "operator.token") == 2 and "island 1 is not in the run" in capsys.readouterr().err
        with chdir("hub"), open("hub.toml", "a") as file:
            print(f'[transport]\nkind = "hub"\nurls = ["{server.url}"]', file=file, flush=True)
            assert hub("evict hub.toml 1") == 2 and "island 1 is not in the run" in capsys.readouterr().err


def test_a_running_hub_serves_a_renewed_certificate_that_the_sites_trust():
    with serving() as server:
        old = served_certificate(server)
        assert hub("renew hub --days 700 --host ::1") == 0
        until(lambda: served_certificate(server) != old)
        new = served_certificate(server)
        assert is_accepted(server, 0, token_of(0))
    assert (new.not_valid_after_utc - old.not_valid_after_utc).days == 700 - 365
    names = new.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert [str(name.value) for name in names] == ["127.0.0.1", "localhost", "::1"]


@pytest.mark.slow
def test_a_hub_still_reaches_its_local_worker_after_a_renewal():
    files = {"tokens": "hub/tokens.toml", "cert": "hub/hub.pem", "key": "hub/hub.key"}
    (worker,) = start_pool(PoolConfig(1), WorkerEndpoint("127.0.0.1", 0, "run", "parts", **files))
    try:
        server = SimpleNamespace(port=int(worker.place[1:]))
        old = served_certificate(server)
        assert hub("renew hub") == 0
        until(lambda: served_certificate(server) != old)
        with pytest.raises(WorkerLost, match="it answers 404"):  # and so over a verified connection
            worker._post("/absent", {})
    finally:
        worker.close()


def test_files_that_the_commands_did_not_write_are_respected(capsys):
    Path("other").mkdir()
    Path("other/reader.token").write_text("of another hub")
    assert hub(INIT.replace("hub", "other")) == 2 and "reader.token" in capsys.readouterr().err
    Path("hub/ca.pem").unlink()  # the certificate is now a public one
    assert (hub("add hub 2"), hub("add hub 2 --host hub.example.org")) == (2, 0)
    transport = tomllib.loads(Path("hub/sites/island-2/settings.toml").read_text())["transport"]
    assert transport["urls"] == ["https://hub.example.org:29520"] and "ca_file" not in transport
    config = Path("hub/hub.toml")
    for old, new in (("tokens.toml", "elsewhere.toml"), ("[hub]", "[syncer]")):
        config.write_text(config.read_text().replace(old, new))
        assert hub("revoke hub 1") == 2 and "hub.tokens" in capsys.readouterr().err


@pytest.mark.ci
@pytest.mark.parametrize("name, setting", [("tokens.toml", "hub.tokens"), ("hub.pem", "hub.cert")])
def test_a_damaged_file_leaves_the_previous_version_in_use(name, setting, caplog):
    with serving() as server:
        assert is_accepted(server, 0, token_of(0))
        Path("hub", name).write_text("half a li")
        until(lambda: "previous version stays in use" in caplog.text)
        assert (
            setting in caplog.text
            and is_accepted(server, 0, token_of(0))
            and not is_accepted(server, 0, "x" * 16)
        )


@pytest.mark.ci
def test_a_certificate_that_is_replaced_during_a_reload_leaves_the_hub_reachable(monkeypatch, caplog):
    load = ssl.SSLContext.load_cert_chain
    old = Path("hub/hub.pem").read_bytes()

    def load_then_replace(*arguments):
        load(*arguments)
        if Path("hub/hub.pem").read_bytes() == old:
            Path("other/hub.pem").replace("hub/hub.pem")  # its key never follows

    assert hub(INIT.replace("hub", "other")) == 0
    with serving() as server:
        assert is_accepted(server, 0, token_of(0))
        monkeypatch.setattr(ssl.SSLContext, "load_cert_chain", load_then_replace)
        Path("hub/hub.key").touch()
        until(lambda: "the key of another certificate" in caplog.text)
        assert is_accepted(server, 0, token_of(0))


@pytest.mark.skipif(not shutil.which("openssl"), reason="openssl is not installed")
def test_an_authority_made_with_openssl_can_renew():
    script = """
        openssl req -x509 -newkey rsa:2048 -noenc -days 30 -subj /CN=CA -addext keyUsage=critical,keyCertSign \
            -keyout ca.key -out ca.pem
        openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=hub -keyout hub.key -out hub.csr
        openssl x509 -req -in hub.csr -CA ca.pem -CAkey ca.key -days 1 \
            -extfile <(echo subjectAltName=IP:127.0.0.1) -out hub.pem
        cp ca.pem sites/island-0/ca-run.pem
    """
    subprocess.run(["bash", "-ec", script], cwd="hub", check=True, capture_output=True)
    assert hub("renew hub") == 0
    with serving() as server:
        assert is_accepted(server, 0, token_of(0))
        authority = x509.load_pem_x509_certificate(Path("hub/ca.pem").read_bytes())
        assert served_certificate(server).not_valid_after_utc == authority.not_valid_after_utc


@pytest.mark.sample(10)
@pytest.mark.parametrize(
    "words, message",
    [
        (INIT, "already has hub.toml"),
        ("init new --name run --islands 2", "--host is missing"),
        *(
            (f"init new --name run --islands 2 --host {host}", "--host")
            for host in ("https://hub.org", "hub.org:443", "0.0.0.0", "300.1.1.1", "hüb.org", "a..b")
        ),
        ("init new --host a --name a/b --islands 2", "--name"),
        ("init new --host a --name run --islands 0", "--islands"),
        ("init hub/ca.pem/new --host a --name run --islands 1", "correct the path"),
        ("init new --host a --name run --islands 1 --milestone-interval -1", "--milestone-interval"),
        ("add hub 3 --hub.workers 2", "only `hub serve` takes settings"),
        ("add hub 1", "already has a token"),
        ("add absent 1", "has no tokens.toml"),
        ("revoke hub 5", "has no token"),
        ("renew hub --days 0", "--days"),
        ("renew hub --host a/b", "--host"),
    ],
)
def test_bad_input_changes_nothing(words, message, capsys):
    before = contents(".")
    assert hub(words) == 2 and message in capsys.readouterr().err
    assert contents(".") == before and not Path("new").exists()
