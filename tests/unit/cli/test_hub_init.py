"""`hub init RUN.toml`: the hub's folder and each site's, from the run's file."""

import os
import shutil
import subprocess
import tomllib
from contextlib import chdir
from pathlib import Path

import pytest

from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.load import agreement, load_config
from torchtitan_diloco.hub.setup.certificates import Identity
from torchtitan_diloco.hub.storage.ownership import claim
from torchtitan_diloco.net.auth_tokens import require_files
from torchtitan_diloco.net.tls import check_certificate
from torchtitan_diloco.sites.network import sites_of

HUB = '[hub]\nbind = "0.0.0.0:29520"\ncert = "hub.pem"\nkey = "hub.key"\ntokens = "tokens.toml"\n'
RUN = f"""
[model]
flavor = "debugmodel"
hf_assets_path = "bundled:bpe2048"
[transport]
kind = "hub"
urls = ["https://hub.example.org:29520"]
[alerts]
command = ["notify", "a-secret"]
[slurm]
account = "ours"
{HUB}heartbeat_timeout_s = 60.0
[[hub.mirrors]]
island = 2
remote = "rclone:store:spools/two"
[[islands]]
id = 0
site = "own"
[[islands]]
id = 1
site = "leonardo"
slurm.setup = ["module load 'a b' $X"]
[[islands]]
id = 2
site = "lumi"
"""


def hub(words):
    return dispatch(["hub", *words.split()])


def edit(old, new):
    text = Path("run.toml").read_text()
    assert old in text
    Path("run.toml").write_text(text.replace(old, new))


def contents():
    return {str(path): path.read_bytes() for path in Path().rglob("*") if path.is_file()}


def typed(island, **environment):
    """Run a site's commands in bash, and return the arguments of each call of the package, by command."""
    stubs = Path("stubs").absolute()
    stubs.mkdir(exist_ok=True)
    (stubs / "torchtitan-diloco").write_text(
        f'#!/bin/bash\nprintf "%s\\0" "$@" >"{stubs}/$1.call"\n'
        'echo http://login7.site:29520 >forward.address\nexit "${CODE:-0}"\n'
    )
    (stubs / "torchtitan-diloco").chmod(0o700)
    environment = {**os.environ, "PATH": f"{stubs}:{os.environ['PATH']}", **environment}
    done = subprocess.run(["bash", "commands.txt"], cwd=f"sites/island-{island}", env=environment)
    assert done.returncode == int(environment.get("CODE", 0))
    calls = {path.stem: path.read_text().split("\0")[:-1] for path in stubs.glob("*.call")}
    shutil.rmtree(stubs)
    return calls


@pytest.fixture(autouse=True)
def run_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    Path("sites").mkdir(0o700)
    Path("sites/own.toml").write_text('accelerator = "none"\n')
    Path("run.toml").write_text(RUN)


def test_each_site_gets_the_runs_settings_and_only_its_own_secret():
    given = set(contents())
    assert hub("init run.toml") == 0
    assert [name for name in contents().keys() - given if os.stat(name).st_mode & 0o077] == []
    run, tokens = load_config("run.toml").config, tomllib.loads(Path("tokens.toml").read_text())
    check_certificate(run.syncer.cert, run.syncer.key)
    for island, kind in enumerate(["hub", "hub", "spool"]):
        with chdir(f"sites/island-{island}"):
            site = load_config("run.toml", ["--island.id", str(island)]).config
            require_files(site.transport)
            text = b"".join(contents().values()).decode()
        assert (site.job.name, site.transport.kind, site.syncer.heartbeat_timeout_s) == ("run", kind, 60)
        assert agreement(site) | {"transport.kind": "hub"} == agreement(run)
        assert [name for name, token in tokens.items() if token in text] == [f"island-{island}"]
        assert "PRIVATE KEY" not in text and "a-secret" not in text and ("rclone" in text) == (island == 2)


def test_the_commands_of_each_site_make_a_job_script(capsys):
    edit('"https://hub.example.org:29520"', '"https://hub.example.org:29520", "https://[2001:db8::1]"')
    edit("heartbeat_timeout_s = 60.0", "workers = 1\nworker_port = 29521")
    assert hub("init run.toml") == 0
    calls = [typed(island) for island in range(3)]
    assert [set(each) for each in calls] == [{"slurm"}, {"forward", "slurm"}, {"mirror", "slurm"}]
    assert [set(typed(island, CODE="2")) for island in (1, 2)] == [{"forward"}, {"mirror"}]
    assert calls[1]["forward"][-1].split(",") == [
        *("https://hub.example.org:29520", "https://[2001:db8::1]:443"),
        *("https://hub.example.org:29521", "https://[2001:db8::1]:29521"),
    ]
    assert calls[2]["mirror"][-2:] == ["rclone:store:spools/two", "spool"]
    scripts = []
    for island, each in enumerate(calls):
        with chdir(f"sites/island-{island}"):
            capsys.readouterr()
            assert dispatch([*each["slurm"], "--dry-run"]) == 0
            scripts.append(capsys.readouterr().out)
    assert "module load 'a b' $X\nexport HTTPS_PROXY=http://login7.site:29520\n" in scripts[1]


@pytest.mark.parametrize("recipe", ["14b_decoupled", "14b_three_islands"])
def test_a_large_recipe_needs_no_further_settings(recipe, capsys):
    assert dispatch(["init", recipe]) == hub(f"init {recipe}.toml") == 0
    assert capsys.readouterr().err == ""
    assert [set(typed(island)) for island in range(3)] == [{"forward", "slurm"}] * 2 + [{"slurm"}]


@pytest.mark.parametrize(
    "written, expanded",
    [("$SCRATCH/a b;c", "/at site/a b;c"), ("~/it's", "/site/home/it's"), ("-a", "./-a")],
)
def test_paths_are_expanded_at_the_site(written, expanded, monkeypatch):
    monkeypatch.setenv("SCRATCH", "/at/hub")
    edit('kind = "hub"', f'kind = "hub"\ndir = "{written}"')
    assert hub("init run.toml") == 0
    assert tomllib.loads(Path("sites/island-2/run.toml").read_text())["transport"]["dir"] == written
    assert typed(2, SCRATCH="/at site", HOME="/site/home")["mirror"][-1] == expanded


@pytest.mark.parametrize(
    "remote, spool", [("host:/shared/fs/spool/", "/shared/fs/spool"), ("me@[2001:db8::1]:spool", "~/spool")]
)
def test_a_site_writes_to_the_folder_that_the_hub_mirrors(remote, spool):
    edit("rclone:store:spools/two", remote)
    edit('"lumi"', '"marenostrum"')
    assert hub("init run.toml") == 0
    site = tomllib.loads(Path("sites/island-2/run.toml").read_text())
    assert (site["transport"]["dir"], site["lighthouse"]["patience_s"]) == (spool, 86400)


def test_a_sites_setup_reaches_no_other_site():
    edit("$X", "ONE_SECRET")
    Path("sites/own.toml").write_text('setup = ["ZERO_SECRET"]\nproxy = "http://ZERO_SECRET@a:1"\n')
    assert hub("init run.toml") == 0
    for island in range(3):
        with chdir(f"sites/island-{island}"):
            text = b"".join(contents().values())
            assert len(sites_of(load_config("run.toml").config, Path("run.toml"))) == 3
        assert (b"ZERO_SECRET" in text, b"ONE_SECRET" in text) == (island == 0, island == 1)


def test_a_second_init_updates_the_sites_and_keeps_credentials_and_revocations(capsys):
    assert hub("init run.toml") == hub("revoke run.toml 1") == 0
    before = contents()
    edit(
        'urls = ["https://hub.example.org:29520"',
        'urls = ["https://hub.example.org:29520", "https://new.org:29520"',
    )
    edit('site = "lumi"', 'site = "lumi"\n[[islands]]\nid = 3\nsite = "own"')
    assert hub("init run.toml") == 0 and "Island 1 stays revoked" in capsys.readouterr().out
    after = contents()
    assert {name for name in before if before[name] != after[name]} == {
        *("run.toml", "hub.pem", "tokens.toml", "sites/island-0/run.toml", "sites/island-2/run.toml")
    }
    assert Identity.parse(after["hub.pem"], after["hub.key"]).hosts == ["hub.example.org", "new.org"]
    assert "sites/island-3/island.token" in after and "sites/island-1/island.token" not in after
    assert (hub("add run.toml 1"), hub("add run.toml 1"), hub("add run.toml 4")) == (0, 2, 2)
    assert Path("sites/island-1/island.token").read_text().strip() in Path("tokens.toml").read_text()


def test_the_files_go_where_the_runs_file_names_them():
    edit(HUB, '[hub]\nbind = "0.0.0.0:29520"\ncert = "tls/both.pem"\ntokens = "private/all.toml"\n')
    assert hub("init run.toml") == hub("renew run.toml") == hub("revoke run.toml 0") == 0
    check_certificate("tls/both.pem", "")
    assert "island-0" not in Path("private/all.toml").read_text() and Path("private/ca.key").exists()


def test_a_public_certificate_is_kept():
    assert hub("init other --host hub.example.org --name other --islands 1") == 0
    for name in ("hub.pem", "hub.key"):
        shutil.copy(Path("other", name), name)
    assert hub("init run.toml") == 0
    assert Path("hub.pem").read_bytes() == Path("other/hub.pem").read_bytes() and not Path("ca.pem").exists()
    assert load_config("sites/island-0/run.toml").config.transport.ca_file == ""
    edit('kind = "hub"', 'kind = "hub"\nca_file = "ca.pem"')
    edit("hub.example.org", "alias.example.org")
    assert hub("init run.toml") == 2
    shutil.copy("other/ca.pem", ".")  # an institution's CA, without its key
    assert (hub("init run.toml --host more.example.org"), hub("init run.toml")) == (2, 0)
    assert Path("sites/island-0/ca.pem").read_bytes() == Path("ca.pem").read_bytes()


def test_a_hub_of_hub_toml_keeps_its_credentials_and_its_state(capsys):
    shutil.rmtree("sites")
    edit('"own"', '"lumi"')
    assert hub("init . --host hub.example.org --name run --islands 3") == 0
    claim(Path("hub-state"), "run", "run")
    Path("hub-state/state.json").touch()
    before = contents()
    assert hub("init run.toml") == 2 and "set hub.dir" in capsys.readouterr().err
    edit(HUB, f'{HUB}dir = "hub-state"\n')
    assert hub("init run.toml") == 0
    assert [name for name, data in before.items() if contents()[name] != data] == ["run.toml"]


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="systemd is not installed")
def test_systemd_reads_the_unit_as_it_was_meant(tmp_path, monkeypatch):
    folder = tmp_path / 'a b%h$HOME"c\\'
    folder.mkdir()
    edit(HUB, f'{HUB}dir = "$STATE/hub"\n')
    shutil.copytree("sites", folder / "sites")
    shutil.copy("run.toml", folder)
    monkeypatch.chdir(folder)
    monkeypatch.setenv("STATE", "/a b%")
    assert hub("init run.toml") == 0
    shutil.copy("diloco-hub-run.service", tmp_path)
    read = subprocess.run(
        ["systemd-analyze", "verify", tmp_path / "diloco-hub-run.service"],
        env={**os.environ, "SYSTEMD_LOG_LEVEL": "debug"},
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    assert f"WorkingDirectory: {folder}\n" in read and "Environment: STATE=/a b%\n" in read
    # The dump quotes for a shell, and shows the command before systemd turns $$ into $.
    assert r'/a b%h\$\$HOME\"c\\/run.toml" --restart' in read


@pytest.mark.parametrize(
    "old, new, words, message",
    [
        (HUB, "[hub]\n", "", 'add tokens = "tokens.toml", cert = "hub.pem", key = "hub.key", bind = "0.0.0.0:29520"'),
        ('urls = ["https://hub.example.org:29520"]', "", "", "names no hub"),
        ("https://", "http://", "", "must begin with https://"),
        ("hub.example.org", "0.0.0.0", "", "transport.urls"),
        ("heartbeat_timeout_s = 60.0", "workers = 2", "", "hub.worker_port"),
        ('"lumi"', '"lumy"', "", 'did you mean "lumi"'),
        ("island = 2", "island = 5", "", "hub.mirrors[0].island"),
        ("[[hub.mirrors]]", '[[hub.mirrors]]\nisland = 2\nremote = "a:b"\n[[hub.mirrors]]', "", "hub.mirrors[1].island"),
        ('key = "hub.key"', 'key = "run.toml"', "", "hub.key"),
        ("", "", "--port 443", "do not apply"),
        ("", "", "--name a --islands 2", "do not apply"),
    ],
)  # fmt: skip
def test_a_mistake_writes_nothing(old, new, words, message, capsys):
    edit(old, new)
    before = contents()
    assert hub(f"init run.toml {words}") == 2 and message in capsys.readouterr().err
    assert contents().keys() - {".lock"} == before.keys()
