"""`torchtitan-diloco slurm` with fake Slurm commands on PATH."""

import json
import os
import re
from collections.abc import Callable
from pathlib import Path

import pytest

from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.slurm.job import job_name

RUN = '[model]\nname = "qwen3"\nflavor = "14B"\n[transport]\nkind = "hub"\nurls = ["https://hub.test"]\ndir = "spool"\n'
Call = Callable[..., tuple[int, str, str]]
OF_THE_MINIMAL_FILE = re.compile(
    r"^(note: |warning: (checkpoint.enable|lr_scheduler.warmup_steps|semi_sync.sync_every)).*\n", re.MULTILINE
)
"""The findings that every command prints about RUN; see tests/unit/cli/test_findings.py."""


@pytest.fixture
def slurm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Call:
    """slurm(*arguments) -> (exit code, stdout, stderr). Jobs are the lines of the file "queue"."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    Path("run.toml").write_text(RUN)
    Path("islands.toml").write_text(f"{RUN}[[islands]]\nid = 0\n[[islands]]\nid = 1\n")
    Path("sites").mkdir()
    Path("sites/bare.toml").write_text("gpus_per_node = 4\n")
    Path("queue").write_text("")
    Path("calls").write_text("")
    Path("bin").mkdir()
    commands = {
        "sbatch": """n=$(grep -c sbatch calls); if [ "$n" -gt "${MOST:-9}" ]; then
            echo "sbatch: error: QOSMaxSubmitJobPerUserLimit" >&2; exit 1; fi; cat >script
            echo "$((100 + n))|$(sed -n 's/^#SBATCH --job-name=//p' script)|COMPLETED|0:00|None|N/A" >>ended
            printf '%s\\n' 'Welcome to 2 clusters' "$((100 + n));here" """,
        "squeue": "echo 'Welcome | to it'; cat queue; [[ $* != *--states=all* ]] || cat ended",
        "scancel": '[ "$1" = --batch ] || for job; do sed -i "/^$job|/d" queue; done',
        "scontrol": "cat script",
    }
    for name, body in commands.items():
        command = Path("bin") / name
        command.write_text(f'#!/bin/bash\necho "{name} $*" >>calls\n{body}\n')
        command.chmod(0o755)

    def slurm(*arguments: str) -> tuple[int, str, str]:
        code = dispatch(["slurm", *arguments])
        out, err = capsys.readouterr()
        return code, out, OF_THE_MINIMAL_FILE.sub("", err)

    return slurm


def submitted() -> int:
    return sum(line.startswith("sbatch") for line in Path("calls").read_text().splitlines())


def queue(*jobs: str) -> None:
    """jobs: number, run, island and state of each."""
    words = (job.split() for job in jobs)
    lines = (
        f"{n}|{job_name(Path('outputs', run), island)}|{state}|1:00|x|N/A\n"
        for n, run, island, state in words
    )
    Path("queue").write_text("".join(lines))


def test_a_chain_is_so_many_jobs_of_one_name(slurm: Call) -> None:
    arguments = ("submit", "--site", "leonardo", "run.toml", "--chain", "3", "--slurm.account", "mine")
    code, said, _ = slurm(*arguments)
    assert code == 0 and submitted() == 3
    assert said == (
        "island 0 at leonardo: jobs 101 to 103, one after the other; logs are in outputs/run/island-0/logs\n"
    )
    assert "#SBATCH --dependency=singleton\n" in Path("script").read_text()
    assert Path("outputs/run/island-0/logs").is_dir()


def test_if_missing_submits_only_for_an_unfinished_island_without_jobs(slurm: Call) -> None:
    command = ("submit", "--site", "leonardo", "run.toml", "--slurm.account", "mine", "--if-missing")
    assert slurm(*command)[0] == 0 and submitted() == 1
    for state in ("PENDING", "RUNNING"):
        queue(f"7 run 0 {state}")
        assert slurm(*command)[:2] == (0, "island 0 of run has jobs already (7); nothing was submitted\n")
    code, _, errors = slurm(*command, "--add")
    assert code == 2 and "only one of the two" in errors
    queue("9 run 1 PENDING")
    Path("outputs/run/island-0/state.json").write_text(json.dumps({"state": "done", "step": 50}))
    said = "island 0 of run has finished; nothing was submitted\n"
    assert slurm(*command, "--training.steps", "50")[:2] == (0, said) and submitted() == 1
    assert slurm(*command, "--training.steps", "60")[0] == 0 and submitted() == 2


def test_of_a_chain_that_is_too_long_what_slurm_takes_is_kept(
    slurm: Call, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MOST", "2")
    arguments = ("submit", "--site", "leonardo", "run.toml", "--slurm.account", "mine")
    code, said, warned = slurm(*arguments, "--chain", "5")
    assert code == 0 and "jobs 101 to 102," in said
    assert "only 2 of 5 jobs: sbatch failed: QOSMaxSubmitJobPerUserLimit" in warned
    code, _, said = slurm(*arguments)
    assert (code, said) == (2, "error: sbatch failed: QOSMaxSubmitJobPerUserLimit\n")


@pytest.mark.sample(2)
@pytest.mark.ci
@pytest.mark.parametrize(
    "site, settings, said",
    [
        ("marenostrum", [], "slurm.account is empty, and marenostrum requires an account"),
        ("bare", ["image=x.sif"], 'beside the run\'s file, to "apptainer", "edf", "pyxis" or "podman-hpc"'),
        ("leonardo", ["account=p", "nodes=100"], 'slurm.nodes (100) is more than the 64 that a job gets in boost_usr_prod'),
        ("leonardo", ["account=p", "nodes=100"], 'use slurm.partition = "boost_usr_prod" and slurm.qos = "boost_qos_bprod"'),
        ("leonardo", ["account=p", "nodes=4", "qos=boost_qos_bprod"], "slurm.nodes (4) is fewer than the 65 that a job gets"),
        ("lumi", ["account=p", "time=3-00:00:00"], "slurm.time (3-00:00:00) is more than the 2-00:00:00 that a job gets"),
        ("lumi", ["account=p", "time=3-00:00:00"], 'use slurm.partition = "small-g"'),
    ],
)  # fmt: skip
def test_what_a_site_would_not_take_is_refused_in_one_sentence(
    slurm: Call, site: str, settings: list[str], said: str
) -> None:
    arguments = ("submit", "--site", site, "run.toml", *(f"--slurm.{setting}" for setting in settings))
    code, _, error = slurm(*arguments)
    assert code == 2 and submitted() == 0 and error.startswith("error: ") and error.count("\n") == 1
    assert said in error
    # Without submitting it is a warning, and the script can be looked at.
    code, script, warned = slurm(*arguments, "--dry-run")
    assert code == 0 and script.startswith("#!/bin/bash\n") and said in warned


def test_what_the_profile_does_not_know_or_is_not_sure_of_is_a_warning(slurm: Call) -> None:
    code, _, warned = slurm(
        "submit", "--site", "lumi", "run.toml", "--slurm.account", "p", "--slurm.partition", "new"
    )
    assert code == 0 and submitted() == 1 and "warning: new on lumi " in warned
    arguments = ("submit", "--site", "jupiter", "run.toml", "--slurm.account", "p")
    code, _, warned = slurm(*arguments, "--slurm.time", "20:00:00")
    assert code == 0 and submitted() == 2
    assert (
        warned.startswith("warning: slurm.time (20:00:00) is more than the 12:00:00") and "unsure" in warned
    )


@pytest.mark.parametrize(
    "arguments, said",
    [
        (("run.toml",), "--site: cannot detect the site from the hostname; give one of "),
        (("run.toml", "--site", "leonrdo"), 'did you mean "leonardo"?'),
        (("islands.toml", "--site", "leonrdo"), 'did you mean "leonardo"?'),
        (
            ("run.toml", "--site", "lumi", "--island", "3"),
            "--island 3: semi_sync.num_islands has islands 0 to 0",
        ),
        (("run.toml", "--site", "lumi", "--chain", "0"), "--chain 0: give a number above 0"),
        (("run.toml", "--site", "lumi", "--island.id", "0", "--island", "1"), "give only one"),
        (("run.toml", "--site", "lumi", "--slurm.qoss", "x"), "did you mean slurm.qos?"),
        (("run.toml", "--site", "lumi", "--slurm.time", "soon"), "slurm.time: must be a walltime"),
        (
            (
                "run.toml",
                "--site",
                "lumi",
                "--slurm.account=ours",
                "--parallelism.data_parallel_shard_degree=3",
            ),
            "is not the island's 8 ranks",
        ),
        (
            ("run.toml", "--site", "lumi", "--slurm.requeue", "--chain", "2"),
            "with slurm.requeue a single job requeues itself",
        ),
        (
            ("run.toml", "--site", "cloud", "--transport.urls", "[]"),
            "transport.urls is empty; start a hub",
        ),
        (
            ("run.toml", "--site", "cloud", "--transport.kind", "gloo"),
            "lighthouse.address is empty; start one",
        ),
    ],
)
def test_wrong_usage_is_refused_in_one_sentence(slurm: Call, arguments: tuple[str, ...], said: str) -> None:
    code, shown, error = slurm("submit", *arguments)
    assert (code, shown) == (2, "") and error.startswith("error: ") and error.count("\n") == 1
    assert said in error and submitted() == 0


@pytest.mark.ci
def test_an_island_is_submitted_at_its_configured_site(
    slurm: Call, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("sites/bare.toml").write_text('hosts = ["login*.bare"]\n')
    tables = "".join(
        f'[[islands]]\nid = {i}\nsite = "{site}"\n' for i, site in enumerate(("leonardo", "lumi"))
    )
    Path("far.toml").write_text(f'{RUN}[slurm]\naccount = "mine"\n{tables}')
    code, _, said = slurm("submit", "--site", "lumi", "--island", "0", "far.toml")
    assert code == 2 and submitted() == 0 and said.count("\n") == 1
    assert "--site lumi: island 0 is at leonardo" in said and "take --island 1" in said
    assert dispatch(["preflight", "--site", "lumi", "--island", "0", "far.toml"]) == 2
    assert "island 0 is at leonardo" in capsys.readouterr().err
    monkeypatch.setattr("socket.getfqdn", lambda: "login1.bare")
    code, _, said = slurm("submit", "--island", "0", "far.toml")
    assert code == 2 and submitted() == 0 and "this is bare" in said and "assigns it to leonardo" in said
    assert slurm("submit", "--island", "0", "--site", "leonardo", "far.toml")[0] == 0


def test_one_of_several_islands_must_be_selected(slurm: Call) -> None:
    several = ("--semi_sync.method", "diloco", "--semi_sync.num_islands", "3")
    arguments = ("submit", "--site", "bare", "run.toml", *several)
    assert slurm(*arguments)[::2] == (
        2,
        "error: --island: specify which island this is, 0 to 2 (semi_sync.num_islands)\n",
    )
    assert slurm(*arguments, "--island", "2")[0] == 0


def test_an_island_that_has_finished_does_not_wait_in_a_queue_for_nothing(slurm: Call) -> None:
    Path("outputs/run/island-0").mkdir(parents=True)
    state = {"state": "done", "step": 12, "incarnation": "a", "t": 1.0}
    Path("outputs/run/island-0/state.json").write_text(json.dumps(state))
    arguments = ("submit", "--site", "bare", "run.toml", "--training.steps")
    code, _, said = slurm(*arguments, "12")
    assert code == 2 and submitted() == 0
    assert said.startswith(
        "error: training.steps = 12: island 0 of run has finished, at step 12; give more steps"
    )
    assert slurm(*arguments, "13")[0] == 0


@pytest.mark.parametrize("here", [True, False])
def test_a_finished_island_is_submitted_after_a_rollback(slurm: Call, here: bool) -> None:
    (folder := Path("outputs/run/island-0")).mkdir(parents=True)
    (folder / "state.json").write_text('{"state": "done", "step": 12, "incarnation": "a", "t": 1.0}')
    (folder / "events.jsonl").write_text('{"t": 1, "event": "rewind", "step": 4, "generation": 5}\n')
    Path("outputs/run/rollbacks/5").mkdir(parents=True)
    arguments = ("submit", "--site", "bare", "run.toml", "--training.steps", "12")
    assert slurm(*arguments)[0] == 2
    if here:
        Path("outputs/run/rollbacks/6").mkdir()
    assert slurm(*arguments, *([] if here else ["--rejoin"]))[0] == 0


def test_an_island_that_has_spent_its_budget_is_submitted_only_with_a_higher_one(slurm: Call) -> None:
    (folder := Path("outputs/run/island-0")).mkdir(parents=True)
    (folder / "state.json").write_text('{"state": "done", "step": 99999, "incarnation": "a", "t": 1.0}')
    (folder / "events.jsonl").write_text('{"t": 1, "event": "budget", "tokens": 2000, "merged": 2010}\n')
    arguments = ("submit", "--site", "bare", "run.toml", "--training.tokens")
    code, _, said = slurm(*arguments, "2e3")
    assert code == 2 and submitted() == 0 and "has finished its budget of 2,000 tokens" in said
    assert slurm(*arguments, "3e3")[0] == 0


def test_where_nodes_have_no_gpus_a_node_has_one_rank(slurm: Call) -> None:
    Path("sites/cpus.toml").write_text('gpus_per_node = 0\naccelerator = "none"\n')
    assert slurm("submit", "--site", "cpus", "run.toml")[0] == 0
    assert "\nranks=1\n" in Path("script").read_text()


def test_run_settings_override_variables_of_the_shell(slurm: Call, monkeypatch: pytest.MonkeyPatch) -> None:
    """For sbatch it is the other way round; LUMI's users are told to export SBATCH_ACCOUNT."""
    sbatch = Path("bin/sbatch")
    sbatch.write_text(sbatch.read_text().replace("\n", "\nenv >environment\n", 1))
    shell = {
        "SBATCH_ACCOUNT": "other", "SBATCH_TIMELIMIT": "1", "SBATCH_REQUEUE": "1", "SBATCH_RESERVATION": "ours",
        "SLURM_JOB_ID": "1", "SLURM_MEM_PER_CPU": "1", "SLURM_CONF": "/conf", "SBATCH_WAIT": "1",
        "SBATCH_ARRAY_INX": "0-3", "SBATCH_MEM_PER_CPU": "1", "SBATCH_GRES": "gpu:1",
    }  # fmt: skip
    for name, value in shell.items():
        monkeypatch.setenv(name, value)
    assert slurm("submit", "--site", "lumi", "run.toml", "--slurm.account", "mine")[0] == 0
    kept = {line.partition("=")[0] for line in Path("environment").read_text().splitlines()}
    assert kept & shell.keys() == {"SBATCH_RESERVATION", "SLURM_CONF"}


def test_data_that_is_not_there_is_reported_before_days_in_a_queue(slurm: Call) -> None:
    arguments = ("submit", "--site", "lumi", "run.toml", "--slurm.account", "p")
    code, _, warned = slurm(*arguments, "--data.sources", '[{"path": "nowhere"}]')
    assert code == 2 and 'data.sources[0].path: folder "nowhere" does not exist' in warned


def test_a_site_that_does_not_exist_is_reported_by_preflight_before_the_island(
    slurm: Call, capsys: pytest.CaptureFixture[str]
) -> None:
    assert dispatch(["preflight", "--site", "leonrdo", "islands.toml"]) == 2
    assert 'did you mean "leonardo"?' in capsys.readouterr().err


def test_without_slurm_the_error_gives_a_remedy(slurm: Call) -> None:
    Path("bin/squeue").unlink()
    os.environ["PATH"] = f"{Path.cwd()}/bin"
    code, _, said = slurm("submit", "--site", "leonardo", "run.toml", "--slurm.account", "p")
    assert code == 2 and "squeue is not found; run this on a login node of the site" in said


def test_drain_and_cancel_end_what_waits_first(slurm: Call) -> None:
    Path("outputs/run/island-0").mkdir(parents=True)
    queue("8 run 0 PENDING", "7 run 0 RUNNING", "9 running 0 RUNNING")
    code, said, _ = slurm("drain", "run.toml")
    assert code == 0 and said == "island 0: 1 running signalled to drain, 1 waiting cancelled\n"
    assert Path("outputs/run/island-0/stop").read_text() == "drained by its user\n"  # a signal may be lost
    calls = [line for line in Path("calls").read_text().splitlines() if line.startswith("scancel")]
    assert calls == ["scancel --state=PENDING 8", "scancel --batch --signal=USR2 7"]
    queue("8 run 0 PENDING", "7 run 0 RUNNING")
    assert slurm("cancel", "run")[0] == 0
    assert "scancel --state=PENDING 8\nscancel 7\n" in Path("calls").read_text()
    queue("7 run 0 RUNNING")
    Path("outputs/run/island-0/logs/7.drained").unlink()  # a drained job would spare the new ones
    code, _, said = slurm("submit", "--site", "leonardo", "run.toml", "--slurm.account", "mine", "--add")
    assert code == 2 and submitted() == 0 and "is stopping" in said  # or the stop would be forgotten
    code, _, said = slurm("cancel", "run", "--island", "4")
    assert code == 2 and "--island 4: this run has only islands 0 here" in said
    code, _, said = slurm("drain", "walk")
    assert code == 2 and "RUN walk: no job or folder of this run was found" in said


def test_status_reports_when_a_job_that_was_put_off_starts(slurm: Call) -> None:
    Path("outputs/run/island-0").mkdir(parents=True)
    queue("8 run 0 PENDING")
    waiting = Path("queue")
    waiting.write_text(waiting.read_text().replace("x|N/A", "BeginTime|2026-08-20T12:00:00"))
    assert "  job 8 PENDING, BeginTime, to start at 2026-08-20T12:00:00\n" in slurm("status", "run")[1]


def test_runs_that_slurm_could_take_for_one_have_jobs_of_their_own(slurm: Call) -> None:
    arguments = ("submit", "--site", "leonardo", "run.toml", "--slurm.account", "mine", "--job.name")
    assert slurm(*arguments, "x y")[0] == 0
    (name,) = re.findall("#SBATCH --job-name=(.*)", Path("script").read_text())
    Path("queue").write_text(f"7|{name}|RUNNING|1:00|None|2026-08-20T12:00:00\n")
    assert slurm(*arguments, "x y")[0] == 0 and submitted() == 1
    assert slurm(*arguments, "x_y")[0] == slurm(*arguments, "x y", "--job.dump_folder", "other")[0] == 0
    assert submitted() == 3
    for other in ("x_y", "other/x y"):
        assert slurm("cancel", other)[1] == "island 0: 0 running cancelled, 0 waiting cancelled\n"
    assert slurm("cancel", "elsewhere/x y")[0] == 2
    for same in ("x y", "outputs/x y"):
        Path("queue").write_text(f"7|{name}|RUNNING|1:00|None|2026-08-20T12:00:00\n")
        assert slurm("cancel", same)[1] == "island 0: 1 running cancelled, 0 waiting cancelled\n"


def test_sites_are_listed_and_shown_with_the_origin_of_each_value(slurm: Call) -> None:
    assert "leonardo     Leonardo Booster, CINECA, Bologna\n" in slurm("sites")[1]
    shown = slurm("sites", "leonardo")[1]
    assert "torchtitan_diloco/slurm/sites/leonardo.toml:" in shown and "documented 2026-08" in shown
