"""Real trainers give the same global parameters with any number of gateways."""

import contextlib
import itertools
import json
import shutil
import zipfile
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from harness.events import events
from harness.ports import free_port
from harness.real_run import CONFIG, local_run
from tests.helpers.forked_ranks import facts, run_cases
from tests.helpers.lighthouse_process import PATIENT, LighthouseProcess
from tests.unit.compat import scenario
from tests.unit.compat.interface import RELEASED
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.hub.workers.process import PoolConfig
from torchtitan_diloco.store.outer_state import OuterParts
from torchtitan_diloco.store.tape import read_script
from torchtitan_diloco.util.phases import PHASES
from torchtitan_diloco.workflows.export.checkpoints import newest
from torchtitan_diloco.workflows.export.weights import export

SMALL = (
    "--model.dim 32 --model.n_heads 4 --model.n_kv_heads 2 --model.ffn_dim 48 --training.local_batch_size 2 "
    "--training.steps 8 --lr_scheduler.total_steps 40 --checkpoint.interval 4 --semi_sync.sync_every 4 "
    "--lighthouse.heartbeat_timeout_s 60"
)
RUN_ID = "run"  # the same for all runs, because it seeds stochastic rounding
STREAMING = "--semi_sync.fragments 2 --semi_sync.overlap 1"
FEEDBACK = "--semi_sync.codec.wire fp4_e3m0 --semi_sync.codec.error_feedback"
SPARSE = (
    "--semi_sync.codec.wire topk_2bit --semi_sync.codec.error_feedback --semi_sync.codec.error_decay 0.95 "
    "--semi_sync.codec.result exact --semi_sync.outer.momentum 0 --semi_sync.outer.nesterov false"
)
REPEATABLE = "--data.assignment shards"  # otherwise an island that stalls under load skips steps
TP = "--parallelism.tensor_parallel_degree 2"
PP = "--parallelism.pipeline_parallel_degree 2 --parallelism.pipeline_parallel_schedule 1F1B"


class Runs:
    """Queues runs, each with its own hub or Lighthouse, and trains them after a single import."""

    def __init__(self, folder: Path, servers: contextlib.ExitStack) -> None:
        self.folder, self.servers, self.cases = folder, servers, {}

    def add(self, name, transport, settings, *islands, **hub):
        """Each island is (ranks, gateways, its own settings)."""
        if transport == "hub":
            url = self.servers.enter_context(scenario.hub(RUN_ID, self.folder / f"hub-{name}", **hub))
            settings += f" --transport.kind hub --transport.urls {url}"
        elif transport == "spool":
            spool = self.folder / f"spool-{name}"
            self.servers.enter_context(
                scenario.hub(RUN_ID, self.folder / f"hub-{name}", spools=[spool], **hub)
            )
            settings += f" --transport.kind spool --transport.dir {spool}"
        else:
            (home := self.folder / f"lighthouse-{name}").mkdir(exist_ok=True)
            lighthouse = self.servers.enter_context(LighthouseProcess(home, **PATIENT))
            settings += f" --lighthouse.address {lighthouse.address}"
        common = f"{SMALL} {settings} --job.name {name} --semi_sync.num_islands {len(islands)}"
        self.queue(
            name,
            self.folder,
            "trial.toml",
            RUN_ID,
            [(r, f"{common} --island.gateways {g} {own}") for r, g, own in islands],
        )

    def queue(self, name, folder, file, run_id, islands, **more):
        self.cases[name] = {
            "call": "tests.helpers.gateway_runs:train",
            "size": sum(ranks for ranks, _ in islands),
            "folder": str(folder),
            "file": file,
            "run_id": run_id,
            "islands": [
                {"ranks": r, "port": free_port(), "overrides": flags.split()} for r, flags in islands
            ],
            **more,
        }

    def train(self):
        run_cases(self.folder, self.cases)
        for name, case in self.cases.items():
            assert all(rank["finished"] == ("stop_after" not in case) for rank in facts(self.folder, name))
        self.cases = {}
        self.servers.close()

    def island(self, name, number=0):
        return self.folder / "outputs" / name / f"island-{number}"


@pytest.fixture
def runs(tmp_path, corpus):
    (tmp_path / "trial.toml").write_text(CONFIG.format(corpus=corpus))
    with contextlib.ExitStack() as servers:
        yield Runs(tmp_path, servers)


def digests(island):
    return {e["round"]: e["digest"] for e in events(island, "round") if e["committed"]}


def assert_same_outer_state(first, second, step):
    assert digests(first) == digests(second) and len(set(digests(first).values())) >= 2
    (_, expected), (_, found) = (
        OuterParts().read(island / f"checkpoint/step-{step}") for island in (first, second)
    )
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


def parts(island, step):
    return len(list(island.glob(f"checkpoint/step-{step}/anchor.0*")))


@pytest.mark.parametrize(
    ("layout", "transport", "settings"),
    [
        (
            "",
            "hub",
            f"{STREAMING} {FEEDBACK} --semi_sync.merge.method rda --semi_sync.optimizer_state.exp_avg_sq 2",
        ),
        (
            TP,
            "gloo",
            f"{STREAMING} --semi_sync.codec.wire int8 --semi_sync.codec.rounding stochastic --semi_sync.mix_alpha 0.5",
        ),
        (PP, "hub", "--semi_sync.method local_sgd"),
    ],
    ids=["fsdp", "tp", "pp"],
)
def test_unequal_islands_give_the_same_bits_with_1_2_and_4_gateways(runs, layout, transport, settings):
    for gateways in (1, 2, 4):
        runs.add(f"g{gateways}", transport, f"{settings} {REPEATABLE}", (4, gateways, layout), (1, 1, ""))
    runs.train()
    for gateways in (2, 4):
        assert parts(runs.island(f"g{gateways}"), 8) == gateways
        for number in (0, 1):
            assert_same_outer_state(runs.island("g1", number), runs.island(f"g{gateways}", number), 8)
        phase_s = events(runs.island(f"g{gateways}"), "round")[1]["phase_s"]
        assert set(PHASES) - phase_s.keys() == ({"relay"} if transport == "hub" else set())
        assert [seconds > 0 for seconds in phase_s["encode"]] == [True] * gateways
        assert [seconds > 0 for seconds in phase_s["wire"]] == [True, *[transport == "hub"] * (gateways - 1)]


@pytest.mark.parametrize("transport", ["gloo", "hub"])
def test_the_adaptive_step_has_the_same_bits_with_gateways_and_after_a_resume(runs, transport):
    """Three unequal islands over gloo merge in slices. The second run continues from its first checkpoint."""
    settings = f"--semi_sync.outer.adaptive --semi_sync.outer.momentum 0.3 --training.steps 12 {REPEATABLE}"
    islands = lambda gateways: [(2, gateways, ""), (1, 1, ""), (1, 1, "--island.own_sync_every 2")]
    runs.add("one", transport, settings, *islands(1))
    runs.add("two", transport, settings, *islands(2))
    runs.train()
    for number in range(3):
        assert digests(runs.island("two", number)) == digests(runs.island("one"))
    for number in range(3):
        for checkpoint in runs.island("two", number).glob("checkpoint/step-*"):
            if checkpoint.name != ("step-4" if number == 2 else "step-8"):
                shutil.rmtree(checkpoint)
    shutil.rmtree(runs.folder / "hub-two", ignore_errors=True)
    runs.add("two", transport, settings, *islands(2))
    runs.train()
    assert [event["round"] for event in events(runs.island("two"), "round")] == [0, 1, 2, 2]
    assert_same_outer_state(runs.island("one"), runs.island("two"), 12)
    assert events(runs.island("one"), "round")[0]["weights"][:2] == pytest.approx([0.453, 0.320], abs=1e-3)


@pytest.mark.parametrize("transport", ["gloo", "hub"])
def test_empty_and_postponed_syncs_have_the_same_bits_with_gateways(runs, transport):
    settings = f"{STREAMING} {FEEDBACK} --semi_sync.apply rebase --semi_sync.optimizer_state.exp_avg_sq 1"
    settings += f" {REPEATABLE}"
    for gateways in (1, 2):
        runs.add(f"g{gateways}", transport, settings, (2, gateways, ""), (1, 1, ""))
        runs.cases[f"g{gateways}"]["empty_slots"] = (0, 1)
    runs.train()
    merged = [event["participants"] for event in events(runs.island("g2"), "round")]
    # At slot 1, island 0 holds over half an interval of steps, so it postpones that slot for both.
    assert merged[:4] == [[1], [], [0, 1], [0, 1]]
    for number in (0, 1):
        assert_same_outer_state(runs.island("g1", number), runs.island("g2", number), 8)


@pytest.mark.parametrize("transport", ["gloo", "hub"])
def test_rebasing_has_the_same_bits_with_gateways_and_a_stop_between_sends_and_results(runs, transport):
    settings = f"--semi_sync.fragments 2 --semi_sync.overlap 3 --semi_sync.apply rebase {FEEDBACK}"
    settings += " --training.steps 12"
    runs.add("one", transport, settings, (2, 1, ""), (1, 1, ""))
    runs.add("two", transport, settings, (2, 2, ""), (1, 1, ""))
    # The step of a periodic checkpoint. At the first one, the samples are not yet leased, so only one slot is in flight.
    runs.cases["two"]["stop_after"] = 8
    runs.train()
    assert len(list(runs.island("two").glob("checkpoint/step-8/sent.*"))) == 4
    for number in (0, 1):  # otherwise the faster island resumes alone
        (runs.island("two", number) / "membership.json").unlink(missing_ok=True)
    runs.add("two", transport, settings, (2, 2, ""), (1, 1, ""))
    runs.train()
    assert digests(runs.island("one")) == digests(runs.island("one", 1))
    for number in (0, 1):
        assert_same_outer_state(runs.island("one", number), runs.island("two", number), 12)
        counts = events(runs.island("two", number), "account")[-1]["counts"]
        assert counts["merged"] == counts["trained"] > 0
    assert audit_run([runs.island("two").parent]).problems == []


def test_a_groups_outer_rate_applies_across_the_gateways_parts(runs):
    rules = '[{ match = "w1|wo|lm_head", method = "iso_c_fast", lr_factor = 0.5 }]'
    file = runs.folder / "trial.toml"
    file.write_text(f"{file.read_text()}\n[semi_sync.merge]\niso_c_block = 16\nrules = {rules}\n")
    for gateways in (1, 2):
        runs.add(f"g{gateways}", "gloo", STREAMING, (2, gateways, ""))
    runs.train()
    assert parts(runs.island("g2"), 8) == 2
    assert_same_outer_state(runs.island("g1"), runs.island("g2"), 8)


def test_a_restart_changes_the_count_and_a_sharded_peer_heals_another(runs):
    settings = f"{STREAMING} {FEEDBACK} --semi_sync.merge.method fisher"
    settings += " --semi_sync.outer.name adamw --semi_sync.outer.lr 0.01"
    for name, gateways in (("one", 1), ("many", 2)):
        runs.add(name, "gloo", settings, (3, gateways, ""), (2, gateways, ""))
    runs.train()
    for name, gateways in (("one", 1), ("many", 3)):
        shutil.rmtree(runs.island(name, 1))
        # Otherwise island 0 resumes alone, and the step at which its peer joins depends on timing.
        (runs.island(name) / "membership.json").unlink()
        runs.add(
            name, "gloo", f"{settings} --training.steps 16", (3, gateways, ""), (2, min(gateways, 2), "")
        )
    runs.train()
    assert events(runs.island("many", 1), "heal") and parts(runs.island("many"), 16) == 3
    assert_same_outer_state(runs.island("one"), runs.island("many"), 16)

    config, exported = (
        load_config(runs.folder / "trial.toml", f"{SMALL} {settings}".split()).with_model().config,
        [],
    )
    for name in ("one", "many"):
        export(newest(runs.island(name).parent, config, 0, None), config, runs.folder / name, "hf", "float32")
        exported.append([load_file(file) for file in sorted((runs.folder / name).glob("*.safetensors"))])
    assert exported[0]
    torch.testing.assert_close(*exported, rtol=0, atol=0)


def test_gateways_and_workers_give_the_same_bits_over_a_spool(runs):
    """The first island supplies the initial state. It later catches up from the log, and then downloads the state."""
    settings = f"{STREAMING} --semi_sync.codec.wire fp4_e3m0 --semi_sync.optimizer_state.exp_avg 2"
    runs.add("plain", "hub", settings, (2, 1, ""))
    runs.add("many", "spool", settings, (2, 2, ""), pool=PoolConfig(2))
    runs.train()
    plain, many, heals = runs.island("plain"), runs.island("many"), []
    assert_same_outer_state(plain, many, 8)
    _, expected = OuterParts().read(plain / "checkpoint/step-8")
    for lost in ([many / "checkpoint/step-8"], [many, runs.folder / "hub-many/results"]):
        for folder in lost:
            shutil.rmtree(folder)
        runs.add("many", "spool", settings, (2, 2, ""), pool=PoolConfig(1))
        runs.train()
        assert parts(many, 8) == 2
        torch.testing.assert_close(OuterParts().read(many / "checkpoint/step-8")[1], expected, rtol=0, atol=0)
        heals.append(events(many, "heal")[-1]["bytes"])
    assert 2 * heals[0] < heals[1] == sum(tensor.nbytes for tensor in expected.values())


def test_a_decoupled_run_replays_bit_for_bit_on_other_gateway_counts(runs):
    settings = f"--semi_sync.method decoupled {STREAMING} {FEEDBACK} --training.steps 16"
    settings += " --semi_sync.optimizer_state.exp_avg 2 --semi_sync.optimizer_state.exp_avg_sq 1"
    runs.add("g2", "hub", settings, (4, 2, TP), (1, 1, ""), log_size=1000)  # a heal cannot be replayed
    runs.train()
    tape = str(runs.island("g2").parent)
    for gateways, transport in ((1, "hub"), (4, "spool")):
        replay = f"{settings} --semi_sync.decoupled.replay {tape}"
        runs.add(f"g{gateways}", transport, replay, (4, gateways, TP), (1, 1, ""), script=read_script(tape))
    runs.train()
    for gateways in (1, 4):
        assert_same_outer_state(runs.island("g2"), runs.island(f"g{gateways}"), 16)
    assert "exp_avg.1" in OuterParts().read(runs.island("g4") / "checkpoint/step-16")[1]


def test_sparseloco_gives_the_same_bits_on_every_transport_and_after_a_restart(runs):
    settings = f"{STREAMING} {SPARSE} --training.steps 12 --checkpoint.keep_latest_k 0"
    runs.add("one", "gloo", settings, (2, 1, ""), (1, 1, ""))
    runs.add("hub", "hub", settings, (2, 2, ""), (1, 1, ""))
    runs.add("spool", "spool", settings, (2, 2, ""), (1, 1, ""), pool=PoolConfig(1))
    runs.add(
        "decoupled", "hub", f"{settings} --semi_sync.method decoupled", (1, 1, ""), (1, 1, ""), log_size=1000
    )
    runs.train()
    shutil.copytree(runs.island("one").parent, runs.island("resumed").parent)
    for number in (0, 1):
        shutil.rmtree(runs.island("resumed", number) / "checkpoint/step-12")
    runs.add("resumed", "gloo", settings, (2, 2, ""), (1, 1, ""))
    runs.train()
    assert parts(runs.island("resumed"), 12) == 2
    for name, number in itertools.product(("hub", "spool", "resumed"), (0, 1)):
        assert_same_outer_state(runs.island("one", number), runs.island(name, number), 12)
    assert OuterParts().read(runs.island("one") / "checkpoint/step-12")[1]["residual.0"].any()
    # A decoupled run starts with the first island to join, so the other may miss the first slots.
    late, early = sorted((digests(runs.island("decoupled", number)) for number in (0, 1)), key=len)
    assert late.items() <= early.items() and max(late) == max(early)


def test_a_result_codec_gives_the_same_bits_with_gateways_and_workers(runs):
    settings = f"{STREAMING} --semi_sync.codec.wire fp4_e3m0 --semi_sync.codec.result int8"
    settings += " --semi_sync.codec.result_feedback true --semi_sync.merge.method rda"
    runs.add("plain", "hub", settings, (2, 1, ""))
    runs.add("many", "hub", settings, (2, 2, ""), pool=PoolConfig(1))
    runs.train()
    assert_same_outer_state(runs.island("plain"), runs.island("many"), 8)
    assert all(1.8 < e["bytes_received"] / e["bytes_sent"] < 2 for e in events(runs.island("many"), "round"))


def test_a_checkpoint_of_the_release_resumes_on_several_gateways(runs):
    folders = {gateways: runs.folder / str(gateways) for gateways in (1, 2)}
    for gateways, folder in folders.items():
        with zipfile.ZipFile(RELEASED / "3be8548/stored.zip") as archive:
            archive.extractall(folder)
        run_id = json.loads((folder / scenario.RUN / "run.json").read_text())["run_id"]
        url = runs.servers.enter_context(scenario.hub(run_id, folder / scenario.RUN / "syncer"))
        flags = f"--transport.urls {url} --training.steps 12 --island.amend --island.gateways {gateways}"
        runs.queue(
            folder.name, folder, str(scenario.RUN / "config.toml"), run_id, [(2, flags)], released_model=True
        )
    runs.train()
    one, two = (folder / scenario.ISLAND for folder in folders.values())
    assert parts(two, 12) == 2 and not events(two, "heal")
    assert_same_outer_state(one, two, 12)


@pytest.mark.parametrize("method", ["diloco", "decoupled"])
def test_a_state_that_arrives_during_the_load_gives_the_same_run(runs, method):
    """The newest checkpoint that is left is damaged, which shows only after the download has begun."""
    settings = f"{STREAMING} --semi_sync.method {method} --checkpoint.keep_latest_k 0"
    runs.add("one", "hub", f"{settings} --training.steps 16", (2, 1, ""))
    runs.train()
    for checkpoint in (12, 16):
        shutil.rmtree(runs.island("one") / f"checkpoint/step-{checkpoint}")
    damaged = runs.island("one") / "checkpoint/step-8/__1_0.distcp"
    damaged.write_bytes(damaged.read_bytes()[::-1])
    shutil.rmtree(runs.folder / "hub-one/results")
    for name, gateways in (("plain", 1), ("early", 1), ("sharded", 2)):
        shutil.copytree(runs.folder / "hub-one", runs.folder / f"hub-{name}")
        shutil.copytree(runs.island("one"), runs.island(name))
        runs.add(name, "hub", f"{settings} --training.steps 24", (2, gateways, ""))
        if name != "plain":
            runs.cases[name]["call"] = "tests.helpers.gateway_runs:train_after_slow_load"
    shutil.copytree(runs.folder / "hub-one", runs.folder / "hub-back")
    shutil.copytree(runs.island("one"), runs.island("back"))
    runs.add("back", "hub", f"{settings} --training.steps 16 --checkpoint.load_step 4", (2, 1, ""))
    runs.cases["back"]["call"] = "tests.helpers.gateway_runs:train_after_slow_load"
    runs.train()
    is_early = lambda name: "while the checkpoint loads" in (runs.folder / f"{name}.log").read_text()
    assert is_early("early") and not is_early("back")  # a rollback has no use for the hub's state
    for name in ("early", "sharded"):
        assert facts(runs.folder, name)[0]["downloads"] == []
        assert "step-8 is not used" in (runs.folder / f"{name}.log").read_text()
        assert (
            events(runs.island(name), "heal")[0]["bytes"] == events(runs.island("plain"), "heal")[0]["bytes"]
        )
        assert digests(runs.island(name)).keys() > digests(runs.island("one")).keys()
        if method == "diloco":  # the slots of "decoupled" depend on timing
            assert_same_outer_state(runs.island("plain"), runs.island(name), 24)


def test_killing_the_second_gateway_in_mid_slot_loses_no_committed_state(runs):
    # With this overlap, a slot is open at every step.
    flags = (
        f"{SMALL} --islands 1 --ranks 2 --island.gateways 2 --transport.kind hub --training.steps 32 --semi_sync.fragments 2 "
        "--semi_sync.overlap 3 --checkpoint.interval 16 --checkpoint.async_mode async --transport.max_rate 5 "
        "--hub.heartbeat_timeout_s 10"
    )
    with local_run(runs.folder, runs.folder / "trial.toml", *flags.split()) as run:
        run.until(lambda: run.events(0, "checkpoint") and run.step(0) >= 22)
        committed = run.digests(0)
        next(rank for rank in run.trainers(0) if rank.environ()["RANK"] == "1").kill()
        assert run.end() == 0, run.errors
        _, second = run.incarnations(0)
        assert any(e["event"] == "heal" for e in second)
        assert min(e["round"] for e in second if e["event"] == "round") > max(committed)
        assert committed.items() < run.digests(0).items()
        assert not list(run.island(0).glob("forks/*")) and audit_run([run.path]).ok
