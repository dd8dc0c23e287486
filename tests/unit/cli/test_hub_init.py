"""`hub init RUN.toml`: the hub's folder and each site's, from the run's file."""

import os
import shutil
import subprocess
import sys
import tomllib
from contextlib import chdir
from pathlib import Path

import pytest

from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.load import agreement, load_config
from torchtitan_diloco.hub.setup import host_scripts
from torchtitan_diloco.hub.setup.certificates import Identity
from torchtitan_diloco.net.http.tls import check_certificate
from torchtitan_diloco.net.tokens import require_files
from torchtitan_diloco.slurm.sites.requirements import sites_of
from torchtitan_diloco.store.hub_state import claim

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


def typed(island, file="commands.txt", **environment):
    """Run a site's commands in bash, and return the arguments of each call of the package, by command."""
    stubs = Path("stubs").absolute()
    stubs.mkdir(exist_ok=True)
    (stubs / "torchtitan-diloco").write_text(
        f'#!/bin/bash\nprintf "%s\\0" "$@" >"{stubs}/$1.call"\n'
        'echo http://login7.site:29520 >forward.address\nexit "${CODE:-0}"\n'
    )
    (stubs / "torchtitan-diloco").chmod(0o700)
    environment = {**os.environ, "PATH": f"{stubs}:{os.environ['PATH']}", **environment}
    done = subprocess.run(["bash", file], cwd=f"sites/island-{island}", env=environment)
    assert done.returncode == int(environment.get("CODE", 0))
    calls = {path.stem: path.read_text().split("\0")[:-1] for path in stubs.glob("*.call")}
    shutil.rmtree(stubs)
    return calls


@pytest.fixture(autouse=True)
def run_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv("RCLONE_CONFIG", str(tmp_path / "rclone.conf"))
    Path("sites").mkdir(0o700)
    Path("sites/own.toml").write_text('accelerator = "none"\n')
    Path("run.toml").write_text(RUN)


def test_each_site_gets_the_runs_settings_and_only_its_own_secret():
    given = set(contents())
    assert hub("init run.toml") == 0
    assert [name for name in contents().keys() - given if os.stat(name).st_mode & 0o077] == []
    run, tokens = load_config("run.toml").config, tomllib.loads(Path("tokens.toml").read_text())
    check_certificate(run.hub.cert, run.hub.key)
    for island, kind in enumerate(["hub", "hub", "spool"]):
        with chdir(f"sites/island-{island}"):
            site = load_config("run.toml", ["--island.id", str(island)]).config
            require_files(site.transport)
            text = b"".join(contents().values()).decode()
        assert (site.job.name, site.transport.kind, site.hub.heartbeat_timeout_s) == ("run", kind, 60)
        assert agreement(site) | {"transport.kind": "hub"} == agreement(run)
        assert [name for name, token in tokens.items() if token in text] == [f"island-{island}"]
        assert "PRIVATE KEY" not in text and "a-secret" not in text and ("rclone" in text) == (island == 2)


@pytest.mark.ci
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
    assert calls[2]["mirror"][-2:] == ["rclone:store:spools/two", "spool-run"]
    scripts = []
    for island, each in enumerate(calls):
        with chdir(f"sites/island-{island}"):
            capsys.readouterr()
            assert dispatch([*each["slurm"], "--dry-run"]) == 0
            scripts.append(capsys.readouterr().out)
    assert "module load 'a b' $X\nexport HTTPS_PROXY=$(cat forward-run/forward.address)\n" in scripts[1]
    assert not any("--if-missing" in each["slurm"] for each in calls)  # edits must reach the queued jobs


def test_the_data_for_later_is_downloaded_after_the_chain_is_queued():
    sources = '[{ path = "web", weight = 1 }, { path = "math", prepare_from = "math.txt", weight = 0 }]'
    Path("run.toml").write_text(f"data.sources = {sources}\n{RUN}")
    assert hub("init run.toml") == 0
    now, submit, later = Path("sites/island-0/commands.txt").read_text().splitlines()[-3:]
    assert now.endswith("--submit --only now &&") and "slurm submit" in submit
    assert later.endswith("--submit --only later") and typed(0)["data"][-1] == "later"


@pytest.mark.ci
@pytest.mark.parametrize("recipe", ["14b_decoupled", "14b_three_islands"])
def test_a_large_recipe_needs_no_further_settings(recipe, capsys):
    assert dispatch(["init", recipe]) == hub(f"init {recipe}.toml") == 0
    # The long interval of 14b_three_islands gets a note.
    said = capsys.readouterr().err.splitlines()
    (warning,) = [line for line in said if not line.startswith("note: semi_sync.sync_every")]
    assert warning.startswith("warning: transport.urls: hub.example.org is a placeholder")
    assert [set(typed(island)) for island in range(3)] == [{"forward", "slurm"}] * 2 + [{"slurm"}]


@pytest.mark.ci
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
    assert site["island"] == {"unmerged_timeout_s": 3600, "offline_timeout_s": 7200, "found_after_s": 1800}


def test_a_sites_setup_reaches_no_other_site():
    edit("$X", "ONE_SECRET")
    Path("sites/own.toml").write_text('setup = ["ZERO_SECRET"]\nproxy = "http://ZERO_SECRET@a:1"\n')
    assert hub("init run.toml") == 0
    for island in range(3):
        with chdir(f"sites/island-{island}"):
            text = b"".join(contents().values())
            assert len(sites_of(load_config("run.toml").config, Path("run.toml"))) == 3
        assert (b"ZERO_SECRET" in text, b"ONE_SECRET" in text) == (island == 0, island == 1)


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    "key, line",
    [
        ("setup", "export HF_TOKEN=SESAME"),
        ("setup", "export WANDB_API_KEY='SESAME'"),
        ("setup", "export HTTPS_PROXY=http://me:SESAME@proxy:3128"),
        ("setup", "hf auth login --token SESAME"),
        ("setup", "wandb login SESAME0123456789abcdef"),
        ("directives", "--export=ALL,AWS_SECRET_ACCESS_KEY=SESAME"),
    ],
)
def test_a_secret_in_the_shared_slurm_section_is_refused(capsys, key, line):
    edit('account = "ours"', f'{key} = ["{line}"]')
    before = contents()
    assert hub("init run.toml") == 2
    said = "".join(capsys.readouterr())
    assert f"slurm.{key}[0] spells out a secret" in said and "SESAME" not in said
    assert contents() == before


def test_the_shared_setup_reaches_only_the_sites_that_run_it():
    lines = [
        "module load cuda pytorch/2.14",
        "export TOKENIZERS_PARALLELISM=false HF_TOKEN_PATH=/a/b MAX_TOKENS=5 MONKEY=1",
        "export HF_TOKEN=$(cat ~/.hf_token) SSH_KEY=~/.ssh/id HTTPS_PROXY=http://me:$PASS@proxy:3128",
    ]
    edit('account = "ours"', f"setup = {lines}")
    assert hub("init run.toml") == 0
    shared = [
        tomllib.loads(Path(f"sites/island-{i}/run.toml").read_text())["slurm"].get("setup") for i in range(3)
    ]
    assert shared == [lines, None, lines]


@pytest.mark.ci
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
    assert "sites/island-3/island-run.token" in after and "sites/island-1/island-run.token" not in after
    assert (hub("add run.toml 1"), hub("add run.toml 1"), hub("add run.toml 4")) == (0, 2, 2)
    assert Path("sites/island-1/island-run.token").read_text().strip() in Path("tokens.toml").read_text()


def set_up_for_site(name, site):
    """Run `hub init` in the folder of a run's hub, and copy the files of each island to its folder below ``site``."""
    with chdir(name):
        assert hub(f"init {name}.toml") == 0
    for island in range(3):
        shutil.copytree(f"{name}/sites/island-{island}", f"{site}/island-{island}", dirs_exist_ok=True)


def new_hub_folder(name):
    Path(name).mkdir()
    # The large recipes name the credentials like this.
    names = 'kind = "hub"\ntoken_file = "island.token"\nca_file = "ca.pem"'
    Path(name, f"{name}.toml").write_text(RUN.replace('kind = "hub"', names).replace('"own"', '"snellius"'))


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize("is_released", [False, True], ids=["new", "of 1.0.0"])
def test_two_runs_share_a_sites_folder(is_released):
    new_hub_folder("first")
    new_hub_folder("second")
    if is_released:
        set_up_for_site("first", "discarded")
        for file in [*Path("first/sites").glob("*/*-first.*")]:
            file.rename(file.with_name(file.name.replace("-first", "")))
    set_up_for_site("first", "sites")
    with chdir("sites"):
        before = contents()
        set_up = {name for name in before if "commands.txt" not in name}
    set_up_for_site("second", "sites")
    with chdir("sites"):
        assert all(Path(name).read_bytes() == before[name] for name in set_up)
    assert Path("sites/island-0/island.token").exists() == is_released
    places = []
    for name in ("first", "second"):
        transport = load_config(f"sites/island-1/{name}.toml").config.transport
        token = Path("sites/island-1", transport.token_file).read_text().strip()
        assert token == tomllib.loads(Path(name, "tokens.toml").read_text())["island-1"]
        assert Path("sites/island-1", transport.ca_file).read_text() == Path(name, "ca.pem").read_text()
        calls = [typed(island, f"commands-{name}.txt") for island in range(3)]
        assert all(f"{name}.toml" in each["slurm"] for each in calls)
        places += [
            calls[2]["mirror"][-1],
            load_config(f"sites/island-1/{name}.toml", ["--island.id=1"]).config.slurm.setup[-1],
        ]
    assert len(set(places)) == 4 and "second.toml" in typed(0)["slurm"]


def test_a_renamed_run_keeps_the_names_of_its_credentials():
    Path("run.toml").write_text(f'job.name = "our $run"\n{RUN}')
    assert hub("init run.toml") == 0
    Path("run.toml").write_text(RUN)
    assert [hub(f"revoke run.toml {island}") for island in range(3)] == [0, 0, 0]
    assert not list(Path("sites").glob("*/*.token")) and hub("add run.toml 0") == 0
    with chdir("sites/island-0"):
        transport = load_config("run.toml").config.transport
        require_files(transport)
    assert (transport.token_file, transport.ca_file) == ("island-our__run.token", "ca-our__run.pem")


def test_the_files_go_where_the_runs_file_names_them():
    edit(HUB, '[hub]\nbind = "0.0.0.0:29520"\ncert = "tls/both.pem"\ntokens = "private/all.toml"\n')
    assert hub("init run.toml") == hub("renew run.toml") == hub("revoke run.toml 0") == 0
    check_certificate("tls/both.pem", "")
    assert "island-0" not in Path("private/all.toml").read_text() and Path("private/ca.key").exists()


@pytest.mark.ci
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
    assert Path("sites/island-0/ca-run.pem").read_bytes() == Path("ca.pem").read_bytes()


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
    assert f"StandardOutputFileToAppend: {folder}/hub.log\n" in read
    assert f"EnvironmentFile: -{folder}\\/diloco-hub-run.env\n" in read  # a glob, with the backslash escaped
    # The dump quotes for a shell, and shows the command before systemd turns $$ into $.
    assert r'/a b%h\$\$HOME\"c\\/run.toml" --restart' in read


@pytest.mark.ci
def test_the_unit_gets_rclones_variables_from_a_private_file(monkeypatch, capsys):
    values = {
        "RCLONE_CONFIG_PASS": " a\"b'$c`d`\\n%h\nSECRET\\",
        "AWS_PROFILE": "ours",
        "https_proxy": "http://a:SECRET@b",
    }
    for name, value in values.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(host_scripts, "has_systemd", lambda: True)
    assert hub("init run.toml") == 0
    assert [name for name, data in contents().items() if b"SECRET" in data] == ["diloco-hub-run.env"]
    # systemd.exec(5) gives double quotes in that file the meaning that they have in a POSIX shell.
    script = '. ./diloco-hub-run.env; printf "%s\\0" ' + " ".join(f'"${name}"' for name in values)
    read = subprocess.run(["/bin/sh", "-c", script], env={}, capture_output=True, text=True, check=True)
    assert read.stdout.split("\0")[:-1] == list(values.values())
    monkeypatch.delenv("AWS_PROFILE")
    assert hub("init run.toml") == 0
    said = "".join(capsys.readouterr())
    assert "no longer sets AWS_PROFILE;" in said and "SECRET" not in said

    edit("rclone:store:spools/two", "host:spool")
    monkeypatch.setenv("SSH_AUTH_SOCK", "agent")
    assert hub("init run.toml") == 0 and "no ssh agent" in capsys.readouterr().err
    assert "RCLONE_CONFIG_PASS" not in Path("diloco-hub-run.env").read_text()


@pytest.mark.ci
@pytest.mark.real_processes
def test_port_443_without_the_privilege_gets_a_remedy():
    unprivileged = ["unshare", "--net", "setpriv", "--bounding-set=-net_bind_service"]
    if not shutil.which("unshare") or subprocess.run([*unprivileged, "true"], capture_output=True).returncode:
        pytest.skip("a network namespace needs root, unshare and setpriv")
    edit("29520", "443")
    script = "from torchtitan_diloco import cli; from torchtitan_diloco.util import network"
    script += "; cli.dispatch(['hub', 'init', 'run.toml']); network.bind('127.0.0.1', 443)"
    environment = {**os.environ, "PYTHONPATH": str(Path(host_scripts.__file__).parents[3])}
    done = subprocess.run(
        [*unprivileged, sys.executable, "-c", script], env=environment, capture_output=True, text=True
    )
    remedies = [line for line in done.stderr.splitlines() if "ip_unprivileged_port_start = 443" in line]
    assert len(remedies) == 2 and remedies[0].startswith("warning: hub.bind") and "UserError" in remedies[1]


@pytest.mark.ci
@pytest.mark.skipif(not shutil.which("rsync"), reason="rsync is not installed (.ci/run installs it)")
@pytest.mark.parametrize("place", ["inside", "outside", "behind a link"])
def test_the_backup_follows_the_milestones_and_deletes_nothing_else(place, tmp_path_factory):
    copy, disk = tmp_path_factory.mktemp("copy"), tmp_path_factory.mktemp("disk")
    name = "it's [a] *"
    if place == "behind a link":
        Path("link").symlink_to(disk)
    state = {"inside": Path(name), "outside": disk / name, "behind a link": Path("link", name)}[place]
    copied = copy / name if place == "inside" else copy / "outside" / disk.relative_to("/") / name
    edit(HUB, f'{HUB}dir = "{state}"\nspools = ["by-hand/*"]\n')
    assert hub("init run.toml") == 0

    def back_up(*new):
        for path in new:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.touch()
        subprocess.run(["bash", "diloco-backup.sh", copy], check=True)
        return {str(path.relative_to(copied)) for path in copied.rglob("[!.]*") if path.is_file()}

    kept = {"milestones/step-1/a", "milestones/step-2/a", "reports/alerts.json"}
    left = {
        "state.json",
        "parts/a",
        "results/a",
        "milestones/unfinished-step-3/a",
        "milestones/discarded/step-9/a",
    }
    assert (
        back_up(*(state / each for each in kept | left), Path("by-hand/a/up/run/a.bin"), copy / "mine")
        == kept
    )
    shutil.rmtree(state / "milestones/step-1")
    Path("ca.key").unlink()
    assert back_up() == kept - {"milestones/step-1/a"} and not (copied / "milestones/step-1").exists()
    shutil.rmtree(state)  # a lost disk must not empty the copy
    assert back_up() == kept - {"milestones/step-1/a"}
    assert back_up(state / "milestones/step-3/a") == kept - {"milestones/step-1/a"} | {"milestones/step-3/a"}
    assert (copy / "mine").exists() and (copy / "ca.key").exists() and not list(copy.rglob("a.bin"))
    for wrong in ("", "here", "host:"):
        assert subprocess.run(["bash", "diloco-backup.sh", wrong], capture_output=True).returncode == 2


@pytest.mark.skipif(not shutil.which("rclone"), reason="rclone is not installed (.ci/run installs it)")
def test_the_backup_includes_rclones_configuration(tmp_path_factory, monkeypatch):
    file = tmp_path_factory.mktemp("home") / "rclone.conf"
    monkeypatch.setenv("RCLONE_CONFIG", str(file))
    assert hub("init run.toml") == 0 and str(file) in Path("diloco-backup.sh").read_text()


@pytest.mark.sample(10)
@pytest.mark.parametrize(
    "old, new, words, message",
    [
        (HUB, '[hub]\nkey = "k"\n', "", 'add tokens = "tokens.toml", cert = "hub.pem", key = "k", bind = "0.0.0.0:29520"'),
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


@pytest.mark.ci
def test_another_runs_file_does_not_replace_the_sites_folders(capsys):
    assert hub("init run.toml") == 0
    Path("anneal.toml").write_text(RUN)
    before = contents()
    assert hub("init anneal.toml") == 2 and contents() == before
    assert "belongs to the run run" in capsys.readouterr().err
    Path("run.toml").write_text(f'job.name = "renamed"\n{RUN}')
    assert hub("init run.toml") == 0
    for file in Path("sites").glob("island-*/run.toml"):
        file.unlink()
    assert hub("init anneal.toml") == 0
