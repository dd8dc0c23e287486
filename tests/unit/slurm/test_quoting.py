"""Only `setup` lines are shell code. Every other value reaches the job as text, or is refused."""

import subprocess
from pathlib import Path
from typing import Any

import pytest
import tomli_w

from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.schema.fields import kinds
from torchtitan_diloco.config.schema.run import SlurmConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.slurm import restarts
from torchtitan_diloco.slurm.script import common
from torchtitan_diloco.slurm.sites.profiles import Site, load_site
from torchtitan_diloco.workflows.init.transfer import Place

Capture = pytest.CaptureFixture[str]
NEWLINE = "a\ntouch MARK\n#"
TEXTS = (NEWLINE, "$(>MARK)", "`>MARK`", "a;>MARK;", "$HOME\"';>MARK;#", r"\\$(>MARK)", '${U:-"}";>MARK;#')


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("HOME", "XDG_CONFIG_HOME"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    Path("sites").mkdir()
    Path("outputs/run/island-0/logs").mkdir(parents=True)


def submit(settings: dict[str, Any], file: str = "run.toml") -> int:
    """Render a script. Keys that begin with "site." go into the site profile."""
    tables: dict[str, Any] = {
        "site": {},
        "model": {"name": "llama3"},
        "slurm": {"directives": ["--output=log"]},
    }
    for key, value in settings.items():
        section, name = key.split(".")
        tables.setdefault(section, {})[name] = value
    Path("sites/test.toml").write_text(tomli_w.dumps(tables.pop("site")))
    Path(file).write_text(tomli_w.dumps(tables))
    return dispatch(["slurm", "submit", "--dry-run", "--site", "test", file])


def execute(capsys: Capture, then: str = "true") -> list[str]:
    """Run the generated part of the script, followed by a command."""
    head = capsys.readouterr().out.removesuffix(common())
    return subprocess.check_output(["bash", "-c", head + then], text=True).splitlines()


def text_keys() -> list[tuple[str, bool]]:
    found = [(key, False) for key in ("job.name", "job.dump_folder", "job.description", "checkpoint.folder")]
    for section, table in (("slurm", SlurmConfig), ("site", Site)):
        for name, kind in kinds(table).items():
            if (kind.item or kind).base == "str" and name != "setup":
                found.append((f"{section}.{name}", kind.base == "list"))
    return found


@pytest.mark.sample(4)
@pytest.mark.ci
@pytest.mark.parametrize("key, is_list", text_keys())
def test_no_text_is_executed(key: str, is_list: bool, capsys: Capture) -> None:
    prefix = {"env": "NAME=", "directives": "--comment="}.get(key.partition(".")[2], "")
    for text in TEXTS:
        code = submit(
            {"site.container": "pyxis", "slurm.image": "i", key: [prefix + text] if is_list else text}
        )
        if code == 0:
            execute(capsys)
        else:
            assert code == 2 and key.removeprefix("site.") in capsys.readouterr().err
        assert not Path("MARK").exists(), text


def test_a_newline_in_a_folder_or_file_name_is_refused(capsys: Capture) -> None:
    assert submit({"job.dump_folder": NEWLINE}) == 2
    assert submit({"job.name": "run"}, file=NEWLINE) == 2
    output = capsys.readouterr()
    assert not output.out and output.err.count("control character") == 2


@pytest.mark.parametrize("container", ["apptainer", "podman-hpc", "pyxis", "edf"])
def test_container_paths_arrive_intact(container: str, tmp_path: Path, capsys: Capture) -> None:
    site = {"site.container": container, "site.binds": ['~/"a" $SLURM_JOB_ID']}
    assert submit({**site, "slurm.image": r'~/it"s \$x\`.sif'}) == 0
    words = execute(capsys, r'printf "%s\n" "${container[@]}" "${srun[@]}"')
    assert any(word.endswith(f'{tmp_path}/it"s $x`.sif') for word in words)
    assert any(word.endswith(f'{tmp_path}/"a" 7') or '/"a" 7,' in word for word in words)


@pytest.mark.parametrize("key", ["node_local_dir", "binds"])
@pytest.mark.parametrize(
    "text, defined",
    [
        ("$NONE", False),
        ("$EMPTY", False),
        ("${EMPTY:-$NONE}", False),
        ("$SSD", True),
        ("${NONE:-/ssd}", True),
    ],
)
def test_site_folders_need_their_variables(key: str, text: str, defined: bool, capsys: Capture) -> None:
    site = {"site.container": "pyxis", "site.setup": ["EMPTY= SSD=/ssd"]}
    assert submit({**site, "slurm.image": "i", f"site.{key}": [text] if key == "binds" else text}) == 0
    undefined, mounts = execute(capsys, 'echo "$undefined"; echo "${srun[-1]}"')
    assert undefined == ("" if defined else key) and ("/ssd:/ssd" in mounts) == defined


def test_script_and_trainer_use_the_dump_folder_of_the_submission(tmp_path: Path, capsys: Capture) -> None:
    assert submit({"job.dump_folder": "$HOME/outputs", "slurm.setup": ["export HOME=/elsewhere"]}) == 0
    assert execute(capsys, r'printf "%s\n" "$folder" "${settings[-1]}"') == [
        f"{tmp_path}/outputs/run/island-0",
        f"--job.dump_folder={tmp_path}/outputs",
    ]


def test_a_name_with_a_separator_is_mounted_through_its_parent(tmp_path_factory, capsys: Capture) -> None:
    parent = tmp_path_factory.mktemp("elsewhere")
    saved = {"checkpoint.folder": f"{parent}/a,b:c/saved"}
    assert submit({"site.container": "pyxis", "slurm.image": "i", **saved}) == 0
    assert f"{parent}:{parent}" in execute(capsys, 'echo "${srun[-1]}"')[0].split(",")


def test_a_data_path_may_use_a_variable_that_only_the_job_has(capsys: Capture) -> None:
    assert submit({"data.sources": [{"path": "$ONLY_IN_JOB/corpus"}]}) == 0
    assert 'warning: data.sources[0].path: cannot expand "$ONLY_IN_JOB/corpus"' in capsys.readouterr().err


def test_only_node_names_are_excluded(capsys: Capture) -> None:
    for name in ("node-1", NEWLINE, ".nfs0001", "my notes"):
        restarts.note_faulty_node(Path("outputs/bad-nodes"), name, "broken")
    assert submit({}) == 0
    assert "#SBATCH --exclude=node-1\n" in capsys.readouterr().out


@pytest.mark.parametrize("to, host", [("/a;b", "h"), ("/a\nb", "h"), ("/$(b)", "h"), ("/a", "--rsh=b")])
def test_a_transfer_target_is_no_command(to: str, host: str) -> None:
    with pytest.raises(UserError, match=r"^--(output|host) "):
        Place.at(load_site("leonardo"), to, [host])
