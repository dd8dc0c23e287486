"""Each feature of a trainer across syncs, validations and a resume, on one device and with a large model's data path."""

import json
import signal
from contextlib import ExitStack

import pytest

from harness.ports import free_port
from harness.real_run import RunFolder
from tests.helpers.device_runs import EXPERTS, MUON, command, saved_loss
from tests.helpers.doc_pages import running
from tests.helpers.readme_run import LAPTOP_COMMANDS, write_example
from tests.helpers.timeouts import HANG_S, until
from torchtitan_diloco.errors import EXIT_DONE
from torchtitan_diloco.store.folder import RunPaths
from torchtitan_diloco.workflows.run.selftest.checks import HUB, PACED, require_learning

pytestmark = pytest.mark.gpu

# The fragments exceed a megabyte, from which on they lie in the buffer pool. Two of them are in flight at a time.
STREAMING = {
    "islands": 1,
    "ranks": 1,
    "model.dim": 256,
    "model.ffn_dim": 256,
    "optimizer.lr": 2e-3,
    "semi_sync.fragments": 4,
    "semi_sync.overlap": 2,
    "semi_sync.apply": "rebase",
    "semi_sync.codec.wire": "int4",
}
GRAPHS = {"training.disable_cuda_graphs": False}
OLMO = {
    "model_type": "olmo2",
    "architectures": ["Olmo2ForCausalLM"],
    "hidden_size": 128,
    "intermediate_size": 256,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "vocab_size": 2048,
    "max_position_embeddings": 256,
}
FEATURES = {
    "bfloat16": {"training.dtype": "bfloat16"},
    "compile": {"compile.enable": True},
    "graphs": GRAPHS,
    "compiled-graphs": {"compile.enable": True, **GRAPHS},
    "muon-decoupled": {"semi_sync.method": "decoupled", "loss.z_loss": 1e-4, **MUON, **HUB, **PACED},
    "experts": EXPERTS,
    "transformers": {"model.hf_config": "olmo.json"},
    "offload": {"training.enable_cpu_offload": True},
}


def feature_trial(suite, feature, steps):
    options = STREAMING | FEATURES[feature] | {"training.steps": steps}
    if feature == "muon-decoupled":
        options["semi_sync.apply"] = "overwrite"  # the default; this method has a key of its own
    trial = suite.trial(feature, options)
    if feature == "transformers":  # its file has the shape
        (suite.workspace / "olmo.json").write_text(json.dumps(OLMO))
        tiny = trial.config.read_text()
        shape = tiny[tiny.index('name = "llama3"') : tiny.index("hf_assets_path")]
        trial.config = suite.workspace / "olmo.toml"
        trial.config.write_text(tiny.replace(shape, ""))
        trial.options = {key: value for key, value in trial.options.items() if not key.endswith("dim")}
    return trial


@pytest.mark.parametrize("feature", FEATURES)
def test_a_feature_learns_across_syncs_validations_and_a_resume_without_a_false_alarm(suite, feature):
    if feature == "transformers" and "simulator" in suite.environment.get("PYTHONPATH", ""):
        pytest.skip("its attention needs FlexAttention's kernels")
    for steps in (16, 32):
        trial = feature_trial(suite, feature, steps).run()
    require_learning(trial)
    validations = trial.losses("validation")
    assert validations[32] < validations[16] < validations[8]
    assert {event["committed"] for event in trial.events(0, "round") if not event.get("empty")} == {True}
    assert trial.events(0, "comparison")  # a resumed job makes one
    assert trial.events(0, "outlier") == trial.events(0, "error") == []


def test_neither_blocking_launches_nor_a_stop_change_a_digest(suite):
    def digests(trial):
        return {event["round"]: event["digest"] for event in trial.events(0, "round")}

    options = STREAMING | {"debug.deterministic": True, "validation.enable": False}
    free = suite.trial("free", options).run()
    stopped = suite.trial("stopped", options | PACED, {"CUDA_LAUNCH_BLOCKING": "1"})
    with stopped.running():
        stopped.wait_for(lambda: len(stopped.events(0, "inner")) > 5, "six steps")
        stopped.stop()
    assert max(stopped.losses()) < 24
    stopped.environment = free.environment
    assert digests(stopped.run()) == digests(free) and len(digests(free)) > 20
    assert stopped.losses() == free.losses()


@pytest.mark.parametrize("method", ["diloco", "decoupled"])
def test_weights_that_are_not_finite_are_reset_and_never_merged(suite, method):
    options = STREAMING | HUB | PACED | {"semi_sync.method": method, "debug.inject_faults": True}
    # A logged loss that is not finite would end the job, and the guard would find the damage before the send does.
    options |= {
        "metrics.log_freq": 40,
        "training.steps": 40,
        "semi_sync.guard.loss_rise": 0,
        "validation.freq": 40,
    }
    if method == "decoupled":
        del options["semi_sync.apply"]
    trial = suite.trial(f"not-finite-{method}", options)
    with trial.running():
        trial.wait_for(lambda: trial.events(0, "round"), "a slot")
        RunPaths(trial.folder).island(0).inject.touch()
        trial.wait_for_exit(EXIT_DONE)
    require_learning(trial)
    assert trial.events(0, "account")[-1]["counts"]["lost"]["non_finite"] > 0


def test_eval_and_an_export_score_as_the_validation_did(suite):
    trial = suite.trial("scored", STREAMING).run()
    assert saved_loss(trial, 24) == pytest.approx(trial.held_out_loss, abs=0.01)
    command(trial, "export", "--output=scored-hf")
    loaded = {
        "checkpoint.initial_load_path": suite.workspace / "scored-hf",
        "checkpoint.initial_load_in_hf": True,
        "optimizer.lr": 1e-30,
        "training.steps": 2,
    }
    again = suite.trial("scored-again", STREAMING | loaded).run()
    assert again.held_out_loss == pytest.approx(trial.held_out_loss, abs=0.01)


@pytest.mark.real_processes
def test_the_first_example_of_the_readme_survives_a_kill(suite, tmp_path):
    write_example(tmp_path, free_port())
    file = tmp_path / "run.toml"
    # The pace keeps the run going for as long as the restart takes.
    longer = "400_000\ndebug.pace_step_seconds = 0.1\nlighthouse.heartbeat_timeout_s = 15 #"
    file.write_text(file.read_text().replace("100_000 #", longer))
    run = RunFolder(tmp_path / "outputs/run")

    def start(line):
        return stack.enter_context(running(line, tmp_path, **suite.environment))

    def joint():
        return [event for event in run.events(1, "round") if event["participants"] == [0, 1]]

    with ExitStack() as stack:
        start(LAPTOP_COMMANDS[0])
        lines = LAPTOP_COMMANDS[1:]
        first, second = map(start, lines)
        until(lambda: joint() or second.poll() is not None, "a joint merge")
        killed = joint()[-1]["incarnation"]
        for process in (*second.children(recursive=True), second):
            process.send_signal(signal.SIGKILL)
        second = start(lines[1])
        until(
            lambda: joint()[-1]["incarnation"] != killed or second.poll() is not None,
            "a merge after the kill",
        )
        assert joint()[-1]["incarnation"] != killed
        for island in (first, second):
            island.send_signal(signal.SIGINT)
        for island in (first, second):
            island.wait(HANG_S)

    assert [run.state(island)["state"] for island in (0, 1)] == ["resume", "resume"]
    assert run.digests(0)[joint()[-1]["round"]] == joint()[-1]["digest"]
    first_loss, *_, last_loss = (event["loss"] for event in run.events(0, "inner"))
    assert last_loss < first_loss - 1
    assert run.events(0, "outlier") == run.events(1, "outlier") == []
