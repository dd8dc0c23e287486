"""Usage errors, job scripts and verdicts of ``selftest``. tests/integration/accelerator runs its checks."""

import json
import shlex
import subprocess
from pathlib import Path

import pytest

from torchtitan_diloco.cli import dispatch, selftest
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.slurm.sites.profiles import site_names
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.workflows.run.selftest import checks
from torchtitan_diloco.workflows.run.selftest.trial import CheckFailed, Trial

RECIPE = Path(__file__).parents[3] / "train_configs/14b_decoupled.toml"


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    "words, message",
    [
        ("--only dilocco", 'no check "dilocco"'),
        ("--timeout nan", "--timeout"),
        ("--training.steps 5", "its own model"),
        ("--site lumi --slurm.nodes=2", "give --nodes"),
        ("--nodes 2", "with --site"),
        ("--site lumi --nodes 0", "at least 1"),
        ("--site lumi --nodes 2 --only cpu", "add it to --only"),
        ("--slurm.account x", "add --site"),
        ("--dry-run", "add --site"),
        ("--optimizer.lr 1", "its own model"),
        ("--optimizer.name Lion", "Muon"),
        ("missing.toml", "cannot be read"),
        ("--island 1", "give the file"),
        ("--site lumi", "slurm.account"),
        ("--site lumo", "lumi"),
        ("--output .", "not empty"),
        ("--output notes/below", "cannot write"),
    ],
)
def test_usage_errors_leave_nothing(words: str, message: str, capsys: pytest.CaptureFixture[str]) -> None:
    Path("notes").touch()
    assert dispatch(["selftest", *words.split()]) == 2
    assert message in capsys.readouterr().err
    assert list(Path().iterdir()) == [Path("notes")]


@pytest.mark.parametrize("site", site_names())
def test_every_site_gets_a_valid_script(
    site: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert dispatch(["selftest", "--site", site, "--nodes=2", "--dry-run", "--output", "it's $(here)"]) == 0
    script = capsys.readouterr().out
    subprocess.run(["bash", "-n"], input=script, text=True, check=True)
    assert f"--output={tmp_path}/it's $(here)" in shlex.split(script.splitlines()[-1])


def test_the_job_takes_account_and_image_from_a_run(capsys: pytest.CaptureFixture[str]) -> None:
    assert dispatch(["selftest", str(RECIPE), "--site", "lumi", "--dry-run"]) == 0
    script = capsys.readouterr().out
    for expected in (
        "--account=project_465000000",
        "torchtitan-diloco.sif",
        "--nodes=2\n",
        "ranks=8 ",
        "result.json 800 ",
        "--time=00:30:00",
    ):
        assert expected in script


@pytest.mark.parametrize(
    "words, nodes",
    [
        ("", 1),
        ("--only fabric", 2),
        ("run.toml", 2),
        ("run.toml --nodes 3", 3),
        ("run.toml --nodes 1", 1),
        ("run.toml --only cpu", 1),
        ("run.toml --slurm.partition dev-a100-80", 1),
    ],
)
def test_the_job_has_several_nodes_only_for_the_fabric(words: str, nodes: int, capsys) -> None:
    Path("run.toml").write_text('model.name = "llama3"\nslurm.nodes = 4')
    assert dispatch(["selftest", *words.split(), "--site=deucalion", "--dry-run"]) == 0
    script = capsys.readouterr().out
    assert f"#SBATCH --nodes={nodes}\n" in script
    assert ("fabric_probe" in script) == (nodes > 1)


@pytest.mark.parametrize(
    "profile_gbit, gloo_gbit, verdict, detail",
    [
        (0, 9, "pass", "not judged"),
        (100, 9, "pass", "25.0%"),
        (800, 9, "fail", "TCP"),
        (100, 0.9, "fail", "over eno1, at less than 2 Gbit/s"),
        (0, 0.9, "pass", "gloo_ifname"),
        (1, 0.9, "pass", "gloo_ifname"),
    ],
)
def test_the_rates_of_fsdp_and_gloo_are_compared_with_the_profile(
    profile_gbit, gloo_gbit, verdict, detail
) -> None:
    rates = {"all-gather": 90, "reduce-scatter": 25, "all-to-all": 1, "gather over Gloo": gloo_gbit}
    result = {"stage": "done", "layout": "", "gbit": rates, "profile_gbit": profile_gbit, "interface": "eno1"}
    Path("fabric").mkdir()
    Path("fabric/result.json").write_text(json.dumps(result))
    check = selftest.run_check(checks.Suite(Path()), "fabric")
    assert check["result"] == verdict and detail in check["detail"]


def test_a_run_that_hangs_fails_its_check(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(selftest, "versions", lambda timeout_s: {})
    assert dispatch(["selftest", "--only=cpu,sync-nccl", "--timeout=0.01", "--json", "--output=out"]) == 1
    report = json.loads(capsys.readouterr().out)
    assert report == json.loads(Path("out/report.json").read_text())
    assert [check["result"] for check in report["checks"]] == ["fail", "skip"]
    assert "timed out" in report["checks"][0]["detail"]


def recorded(name: str, held_out: float) -> Trial:
    trace = Trace(Path(name, "island-0"), 0, "a")
    trace.event("inner", loss=8.0)
    trace.event("validation", loss=held_out)
    trace.close()
    return Trial(Path(), name, {}, {})


@pytest.mark.parametrize("loss", [7.9, float("nan"), float("inf")])
def test_wrong_losses_fail(loss: float) -> None:
    reference, wrong = recorded("cpu", 6.0), recorded("wrong", loss)
    assert "1.00%" in checks.require_same_losses(recorded("close", 6.06), reference)
    with pytest.raises(CheckFailed):
        checks.require_same_losses(wrong, reference)
    with pytest.raises(CheckFailed):
        checks.require_learning(wrong)


def test_a_model_that_learns_only_until_its_first_validation_fails() -> None:
    trace = Trace(Path("frozen/island-0"), 0, "a")
    for step, loss in {1: 8.0, 8: 7.0, 16: 6.999}.items():
        trace.step = step
        trace.event("validation", loss=loss)
    trace.close()
    with pytest.raises(CheckFailed, match=r"stopped learning.* at step 16"):
        checks.require_steady_gains(Trial(Path(), "frozen", {}, {}))


OWN = r"""
job.base = "llama3.llama3_8b"
compile.enable = true
training.dtype = "bfloat16"
optimizer.param_groups = [{ pattern = 'layers\.30', lr_factor = 2 }, { pattern = "norm\\.w|it's $(x)", weight_decay = 0 }]
islands = [{ id = 0, site = "cloud", optimizer.beta2 = 0.99 }, { id = 1 }]
"""


def test_trials_and_jobs_get_the_settings_of_the_island_and_its_base(monkeypatch, capsys) -> None:
    def write_files(suite: checks.Suite) -> str:
        return " ".join(str(suite.trial("a", {}, device).config) for device in (None, checks.ON_CPU))

    monkeypatch.setattr(selftest, "versions", lambda timeout_s: {})
    monkeypatch.setitem(checks.CHECKS, "cpu", write_files)
    Path("run.toml").write_text(OWN)
    command = ["selftest", "run.toml", "--only=cpu", "--json", "--output=out", "--optimizer.name=Muon"]
    assert dispatch(command) == 2 and "its own optimizer.beta2" in capsys.readouterr().err
    assert dispatch([*command, "--island=0"]) == 0
    files = json.loads(capsys.readouterr().out)["checks"][0]["detail"].split()
    own, reference = (load_config(file).config for file in files)
    assert own.compile.enable and not own.training.disable_cuda_graphs and not reference.compile.enable
    assert (own.training.dtype, own.optimizer.name, own.optimizer.beta2) == ("bfloat16", "Muon", 0.99)
    assert (own.model.dim, own.optimizer.lr) == (64, 0.02) and reference.optimizer == own.optimizer
    assert [group.pattern for group in own.optimizer.param_groups] == [r"norm\.w|it's $(x)"]

    assert dispatch([*command, "--site=cloud", "--dry-run"]) == 0
    script, _, step = capsys.readouterr().out.rstrip().rpartition("\n")
    Path(files[0]).unlink()
    subprocess.run(["bash"], input=script[script.rindex("\nprintf") :], text=True, check=True)
    assert files[0] in shlex.split(step) and load_config(files[0]).config == own


@pytest.mark.parametrize(
    "flavor, local, batch, expected",
    [("1B", 8, 128, (2, 8, True)), ("8B", 8, 32, (2, -1, None)), ("8B", 1, 8, (1, 4, None))],
)
def test_the_tiny_model_takes_the_runs_branches(flavor, local, batch, expected, monkeypatch, capsys) -> None:
    monkeypatch.setattr(selftest, "versions", lambda timeout_s: {})
    monkeypatch.setitem(checks.CHECKS, "cpu", lambda suite: str(suite.trial("a", {}, checks.ON_CPU).config))
    Path("run.toml").write_text(
        f'model.flavor = "{flavor}"\noptimizer.param_groups = [{{ pattern = "lm_head", lr_factor = 2 }}]\n'
        f'training.global_batch_size = {batch}\nsemi_sync.method = "diloco"\n'
        f'islands = [{{ id = 0, site = "leonardo", training.local_batch_size = {local} }}, {{ id = 1 }}]'
    )
    assert dispatch(["selftest", "run.toml", "--only=cpu", "--json"]) == 0
    tiny = load_config(json.loads(capsys.readouterr().out)["checks"][0]["detail"]).config
    assert (
        tiny.training.local_batch_size,
        tiny.training.global_batch_size,
        tiny.model.tie_embeddings,
    ) == expected
    assert len(tiny.optimizer.param_groups) == (not tiny.model.tie_embeddings), "a tied model has no lm_head"
