"""Every command that reads a run's file gives the same findings about it."""

import json
import re
import sys
import threading
import time
from copy import deepcopy
from dataclasses import replace
from pathlib import Path

import pytest

from tests.helpers import tiny
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco import configure, train
from torchtitan_diloco.cli import dispatch, preflight, slurm
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.data.preparing.prepare import prepare
from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.store.events import INCARNATION
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.check.preflight.rows import Probe, look
from torchtitan_diloco.workflows.run import launch

PROBE = findings.probe
SOUND = """
model = { name = "llama3", n_layers = 1, dim = 32, n_heads = 2, ffn_dim = 64 }
training = { seq_len = 32, local_batch_size = 1, steps = 4 }
lr_scheduler.warmup_steps = 1
activation_checkpoint.mode = "none"
checkpoint.enable = true
optimizer.param_groups = [{ pattern = "tok_embeddings|norm", weight_decay = 0.0 }]
semi_sync = { num_islands = 1, sync_every = 2 }
data.sources = [{ path = "corpus", prepare_from = "text.txt" }]
transport = { kind = "hub", urls = ["https://127.0.0.1:29520"] }
hub = { bind = "127.0.0.1:29520", cert = "hub.pem", key = "hub.key", tokens = "tokens.toml" }
"""
COMMANDS = {
    "validate": "validate run.toml",
    "plan": "plan run.toml --wan 1Gbit,1ms",
    "hub init": "hub init run.toml",
    "slurm submit": "slurm submit run.toml --site cloud --dry-run",
    "preflight": "preflight run.toml --site cloud",
    "run": "run run.toml --transport.urls []",
}
RISKY = {
    "checkpoint.enable": ("checkpoint.enable = true", "checkpoint.enable = false"),
    "lr_scheduler.warmup_steps": ("warmup_steps = 1", "warmup_steps = 9"),
    "optimizer.param_groups[0].pattern": ("tok_embeddings", "embed_tokens"),
    "semi_sync.codec.error_decay": ("sync_every = 2", "sync_every = 2, codec.error_decay = 0.5"),
    "semi_sync.outer.momentum": ("sync_every = 2", "sync_every = 2, outer.momentum = 0.9"),
}
FATAL = {
    "data.sources[0].path": ('path = "corpus", prepare_from', "path"),
    "optimizer.param_groups[0].pattern": ("tok_embeddings|norm", "embed_tokens"),
}


@pytest.fixture(autouse=True)
def without_training(tmp_path, monkeypatch):
    """Let each command run until it would train, or probe the site."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(launch, "_supervise", lambda *arguments: 0)
    monkeypatch.setattr(findings, "probe", lambda *arguments, **options: [])
    monkeypatch.setattr(preflight, "LEAST_S", HANG_S)
    monkeypatch.setattr(train, "build", lambda config: None)
    monkeypatch.setattr(train, "train", lambda trainer: None)
    monkeypatch.setattr(train, "die_with_parent", lambda: None)
    monkeypatch.setattr(train, "end", sys.exit)
    monkeypatch.setenv(INCARNATION, "first")
    Path("text.txt").write_text("".join(f"Line {i} of a small corpus.\n\n" for i in range(300)))


def written(*edits, more=""):
    text = SOUND
    for old, new in edits:
        text = text.replace(old, new)
    Path("run.toml").write_text(text + more)
    return load_config("run.toml")


def printed_findings(capsys):
    """Return the lines about a setting. `plan` also warns of its own predictions."""
    return re.findall(r"^(?:warning|note): \w+\.\w.*", "".join(capsys.readouterr()), re.MULTILINE)


@pytest.mark.ci
@pytest.mark.parametrize("faults", [{}, RISKY], ids=["sound", "risky"])
def test_every_command_prints_the_same_warnings_and_goes_on(faults, capsys):
    found = findings.check(written(*faults.values()))
    assert sorted(each.key for each in found) == sorted(faults)
    assert all(each.remedy for each in found)
    expected = [each.line for each in found]
    for name, command in COMMANDS.items():
        assert dispatch(command.split()) == 0, name
        assert printed_findings(capsys) == expected, name
    with tiny.single_rank(), pytest.raises(SystemExit, match=r"^0$"):
        train.main(["--job.config_file", "run.toml"])
    assert printed_findings(capsys) == expected


@pytest.mark.ci
@pytest.mark.parametrize("key", FATAL)
def test_every_command_names_a_fatal_fault_and_those_that_lead_to_training_stop(key, capsys):
    resolved = written(FATAL[key])
    (error,) = findings.check(resolved)
    assert (error.severity, error.key) == ("error", key) and error.remedy
    for name, command in COMMANDS.items():
        assert dispatch(command.split()) == (0 if name in ("plan", "hub init") else 2), name
        assert error in "".join(capsys.readouterr()), name
    assert [each.line for each in findings.check(resolved, findings.TRAINER)] == [f"warning: {error}"]


def test_plan_has_the_findings_in_its_json(capsys):
    written(RISKY["checkpoint.enable"])
    assert dispatch([*COMMANDS["plan"].split(), "--json"]) == 0
    (found,) = json.loads("".join(capsys.readouterr()))["findings"]
    assert (found["severity"], found["remedy"]) == ("warning", "set checkpoint.enable = true")


def test_run_ends_with_the_export_command_if_it_has_saved_a_model(capsys):
    written()
    assert dispatch([*COMMANDS["run"].split(), "--job.dump_folder", "my runs"]) == 0
    assert capsys.readouterr().out.endswith("\n  torchtitan-diloco export 'my runs/run' -o model\n")
    assert dispatch([*COMMANDS["run"].split(), "--checkpoint.enable", "false"]) == 0
    assert "No island has saved the model" in capsys.readouterr().out


def test_only_rank_0_checks(monkeypatch, capsys):
    resolved = written(RISKY["checkpoint.enable"])
    for rank in range(64):
        monkeypatch.setenv("RANK", str(rank))
        train.say_findings(resolved)
    assert len(printed_findings(capsys)) == 1


def test_a_check_that_fails_or_hangs_stops_no_job(monkeypatch):
    resolved = written()
    monkeypatch.setattr(findings, "document_warnings", lambda view: 1 / 0)
    (found,) = findings.check(resolved, findings.TRAINER)
    assert found.severity == "warning" and "ZeroDivisionError" in found
    with pytest.raises(ZeroDivisionError):
        findings.check(resolved)
    released = threading.Event()
    monkeypatch.setattr(findings, "ALL", [lambda run: released.wait(HANG_S) and ()])
    (found,) = findings.check(resolved, findings.TRAINER, limit_s=0.01)
    released.set()
    assert found.severity == "note" and "did not finish" in found


def test_machines_without_the_sites_files_do_not_miss_them():
    resolved = written(('"corpus", prepare_from = "text.txt"', '"$UNSET_SCRATCH/corpus"'))
    assert findings.check(resolved, findings.PLAN) == findings.check(resolved, findings.HUB_HOST) == []
    assert [each.severity for each in findings.check(resolved, findings.SUBMIT)] == ["warning"]


def test_an_islands_own_settings_are_checked():
    tables = "[[islands]]\nid = 0\n[[islands]]\nid = 1\ncheckpoint.enable = true\n"
    resolved = written(RISKY["checkpoint.enable"], ("num_islands = 1, ", ""), more=tables)
    for island, warns in ((None, True), (0, True), (1, False)):
        assert (
            "checkpoint.enable" in [each.key for each in findings.check(resolved, island=island)]
        ) == warns


@pytest.mark.parametrize("file, severity", [("a.jsonl.gz", "error"), ("data-00000.arrow", "warning")])
def test_a_folder_of_text_is_refused_but_not_a_corpus_in_transfer(file, severity):
    Path("corpus").mkdir()
    Path("corpus", file).touch()
    (found,) = findings.check(written((', prepare_from = "text.txt"', "")), findings.SUBMIT)
    assert (found.key, found.severity) == ("data.sources[0].path", severity)


@pytest.mark.parametrize(
    "pattern, idle",
    [
        ("output|norm", ["output"]),
        (r"attention\.(?:wo|o_proj)\.|^(lm_head|wo)", ["o_proj", "wo"]),
        (r"[|(]?norm\|?", []),
        ("^(?!bias|output).*norm", []),
        ("(?i)NORM|OUTPUT", ["OUTPUT"]),
        (r"(attention|feed_forward)\.(wo|w2)", []),
        (r"(n)orm|(d)\2", []),
    ],
)
def test_each_alternative_of_a_pattern_must_select_a_parameter(pattern, idle):
    found = findings.check(written(('"tok_embeddings|norm"', f"'{pattern}'")))
    assert [each.message.split('"')[1] for each in found] == idle


def test_a_probe_keeps_a_remedy_whole_and_may_find_nothing():
    finding = Finding("a.b: x; y", "do this; then that", severity="error")

    def refuse(until):
        raise deepcopy(UserError(finding))

    probes = [Probe("name", "here", "", "", each) for each in (refuse, lambda until: [])]
    (row,) = look(probes, time.monotonic() + HANG_S)
    assert (row.seen, row.remedy) == (finding.message, finding.remedy)


def test_unset_variables_and_the_loaders_notes_have_remedies():
    written(('"corpus", prepare_from = "text.txt"', '"$UNSET_SCRATCH/corpus"'))
    resolved = load_config("run.toml", ["--job.callbacks=os:getenv", "--job.callbacks=[]"])
    warning, note = findings.check(resolved, findings.SUBMIT)
    assert warning.message.endswith("is not set") and warning.remedy.startswith("export it")
    assert (note.key, note.remedy) == ("job.callbacks", "give all items in one list")


@pytest.mark.ci
def test_submit_refuses_to_freeze_an_unknown_module(capsys):
    written(("n_layers = 1", 'n_layers = 1, freeze = ["embed_tokens"]'))
    assert dispatch(COMMANDS["slurm submit"].split()) == 2
    assert "error: model.freeze" in capsys.readouterr().err


@pytest.mark.ci
def test_the_trainer_and_a_program_that_builds_its_own_each_warn_once(monkeypatch, capsys, caplog):
    resolved = written()
    monkeypatch.setattr(
        "torchtitan_diloco.config.validation.warnings.graphs_off_note", lambda config: "no graphs"
    )
    monkeypatch.setattr(configure, "graphs_off_note", lambda config: "no graphs")
    for module in (findings, configure):
        monkeypatch.setattr(module, "document_warnings", lambda view: ["odd documents"])
    with tiny.single_rank():
        with pytest.raises(SystemExit, match=r"^0$"):
            train.main(["--job.config_file", "run.toml"])
        configure.trainer_config(resolved)
    for output in (capsys.readouterr().err, caplog.text):
        assert output.count("no graphs") == output.count("odd documents") == 1


@pytest.mark.ci
def test_a_broken_callback_does_not_cancel_a_job_that_has_queued(monkeypatch, caplog):
    written(more='job.callbacks = ["absent:hook"]')
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    with tiny.single_rank(), pytest.raises(SystemExit, match=r"^0$"):
        train.main(["--job.config_file", "run.toml"])
    assert '"absent:hook" has crashed' in caplog.text


def prepared(seq_len=32):
    prepare(["text.txt"], "bundled:bpe2048", seq_len, "corpus")


def with_other_length():
    prepared(seq_len=16)
    written((', prepare_from = "text.txt"', ""))


def with_damaged_manifest():
    prepared()
    Path("corpus/manifest.json").write_text("{")
    written((', prepare_from = "text.txt"', ""))


def with_too_little_text():
    prepared()
    written(("local_batch_size = 1", "local_batch_size = 4096"), more="slurm.ranks = 1")


def with_a_broken_conversation():
    Path("chat.jsonl").write_text('{"messages": 3}\n')
    chat = 'steps = 4, dataset = "chat", dataset_path = "chat.jsonl" }'
    written(("steps = 4 }", chat), ('data.sources = [{ path = "corpus", prepare_from = "text.txt" }]', ""))


def with_raw_text():
    written(FATAL["data.sources[0].path"])


@pytest.fixture
def verdicts(monkeypatch, capsys):
    """Return a function that gives the exit code and the output of each command that leads to training."""
    monkeypatch.setattr(findings, "probe", PROBE)
    monkeypatch.setattr(findings, "LOGIN_NODE", replace(findings.LOGIN_NODE, probes=(findings.places,)))
    monkeypatch.setattr(preflight, "show", preflight.tell)  # the table would fold the messages
    monkeypatch.setattr(slurm, "start", lambda *arguments: None)
    monkeypatch.setattr(findings, "SUBMIT", replace(findings.SUBMIT, may_import_torch=False))
    commands = {name: COMMANDS[name] for name in ("validate", "preflight", "run")}
    commands["slurm submit"] = COMMANDS["slurm submit"].removesuffix(" --dry-run")

    def of(*names):
        return {
            name: (dispatch(commands[name].split()), "".join(capsys.readouterr()))
            for name in names or commands
        }

    return of


@pytest.mark.sample(4)
@pytest.mark.ci
@pytest.mark.parametrize(
    "write",
    [
        with_other_length,
        with_damaged_manifest,
        with_too_little_text,
        with_a_broken_conversation,
        with_raw_text,
    ],
)
def test_the_commands_that_lead_to_training_refuse_a_faulty_file_with_one_and_the_same_error(write, verdicts):
    write()
    (error,) = findings.errors_in(findings.check(load_config("run.toml")))
    for name, (code, output) in verdicts().items():
        assert (code, output.count(error.message)) == (2, 1), f"{name}: {output}"
    assert not Path("outputs/run").exists()


@pytest.mark.ci
def test_the_commands_that_lead_to_training_accept_a_sound_file(verdicts):
    prepared()
    written()
    assert [code for code, _ in verdicts().values()] == [0, 0, 0, 0]


@pytest.mark.parametrize(
    "setting, key",
    [
        ("slurm.min_nodes = 2", "slurm.min_nodes"),
        ('slurm.time_min = "00:10:00"', "slurm.time_min"),
        ("parallelism.data_parallel_shard_degree = 3", "parallelism.data_parallel_shard_degree"),
    ],
)
def test_preflight_refuses_the_jobs_that_submit_refuses(setting, key, verdicts):
    written(more=setting)
    for name, (code, output) in verdicts("preflight", "slurm submit").items():
        assert code == 2 and key in output, f"{name}: {output}"


@pytest.mark.ci
def test_a_truncated_corpus_is_a_warning_while_a_copy_may_finish_it(verdicts):
    prepared()
    (file,) = Path("corpus").glob("*.arrow")
    file.write_bytes(b"cut")
    written((', prepare_from = "text.txt"', ""))
    found = verdicts()
    assert all("has 3 bytes instead of" in output for _, output in found.values())
    codes = {name: code for name, (code, _) in found.items()}
    assert codes == {"validate": 0, "slurm submit": 0, "preflight": 2, "run": 2}


@pytest.mark.ci
@pytest.mark.parametrize("write", [with_other_length, with_damaged_manifest, with_a_broken_conversation])
def test_a_program_that_builds_its_own_trainer_is_refused_a_wrong_corpus(write):
    write()
    resolved = load_config("run.toml")
    (error,) = findings.errors_in(findings.check(resolved))
    with tiny.single_rank(), pytest.raises(UserError, match=f"^{re.escape(error.key.partition('[')[0])}"):
        configure.trainer_config(resolved)
