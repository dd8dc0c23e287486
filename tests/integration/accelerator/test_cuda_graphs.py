"""TorchTitan's own graph wrappers capture and replay on the simulator, and the island trains as it does without them."""

import copy
import os
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from harness.events import events
from harness.hub_islands import RUN
from tests.helpers import held_out_run, islands
from tests.helpers.forked_ranks import facts, run_cases
from tests.helpers.hub_process import HubProcess
from tests.simulator.graphs import capturing
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.configure import trainer_config
from torchtitan_diloco.errors import NotLearning
from torchtitan_diloco.semi_sync.guard.loss import LossLevel
from torchtitan_diloco.titan.cuda_graphs import GraphSafeTrainer
from torchtitan_diloco.trainer import DiLoCoTrainer
from torchtitan_diloco.util.versions import TITAN_03

HERE = "tests.integration.accelerator.test_cuda_graphs"
COMMON = (
    "training.steps=22 training.global_batch_size=4 optimizer.lr=0.003 validation.freq=5 validation.sequences=3 "
    "loss.num_chunks=2 semi_sync.sync_every=2 checkpoint.interval=9 island.rewarm_steps=2"
)
SMALL = "model.dim=16 model.n_heads=2 model.n_kv_heads=2 model.ffn_dim=32"
EXPERTS = "job.base=tests.helpers.small_experts:config model.name=qwen3 model.flavor=debugmodel_moe"
HEALED, DAMAGED, STOPPED = 6, 7, 16
"""The steps after which the first job heals, has its weights damaged, and stops. It is rejected, and saves, at step 9."""


def job(*, run: str, settings: str, heals: bool = False, per_pass: bool = False) -> int:
    """Train with a comparison before every send, and return the number of replays."""
    train_step = DiLoCoTrainer.train_step
    earlier = []

    def disturbed(trainer: Any, batches: Any) -> None:
        train_step(trainer, batches)
        method = trainer.method
        if heals and trainer.step == HEALED - 2 and method.outer:
            earlier.append(copy.deepcopy(method.outer))
        if heals and trainer.step == HEALED:  # as if it had missed a slot
            if method.loop.session:
                method.loop.session.adopt(earlier.pop())
            method.run_entry.heal(trainer.step)
        if trainer.step == DAMAGED:
            trainer.model_parts[0].norm.weight.data.mul_(-5)
        if trainer.step == STOPPED:
            trainer.drain.request("the test")

    overrides = [f"--{word}" for word in f"{COMMON} {settings}".split()]
    config = trainer_config(load_config(Path(run, "config.toml"), overrides))
    if per_pass:
        config.training.cuda_graph_per_microbatch_group = not config.training.disable_cuda_graphs
    with (
        mock.patch.object(DiLoCoTrainer, "train_step", disturbed),
        mock.patch.object(LossLevel, "has_risen", return_value=True),
    ):
        islands.run_to_the_end(config)
    return torch.sim.counters()["graph_replays"]


@pytest.fixture
def on_simulator(simulator: dict[str, str], tmp_path: Path) -> Any:
    def run(function: Any, size: int = 1, **arguments: Any) -> Any:
        with mock.patch.dict(os.environ, simulator):
            run_cases(tmp_path, {"case": {"size": size, "call": f"{HERE}:{function.__name__}", **arguments}})
        return facts(tmp_path, "case")[0]

    return run


@pytest.fixture
def new_run(tmp_path: Path, request: pytest.FixtureRequest) -> Any:
    """Return a function that writes a run's file and starts its hub."""

    def write(name: str, method: str = "diloco") -> Path:
        (tmp_path / name).mkdir()
        run = held_out_run.write_run(tmp_path / name / RUN, semi_sync=f'method = "{method}"')
        hub = HubProcess(
            run.parent, f"--semi_sync.method={method}", "--transport.kind=hub", heartbeat_timeout_s=120.0
        )
        request.addfinalizer(hub.kill)
        hub.start()
        with open(run / "config.toml", "a") as file:
            file.write(f'transport = {{kind = "hub", urls = ["{hub.url}"]}}\n')
        return run

    return write


def history(run: Path) -> dict[str, list[Any]]:
    fields = ("step", "loss", "global_loss", "digest")
    # A slot that is in flight at the stop ends in either job, so the step of its event depends on timing.
    rounds = [[event["round"], event["digest"]] for event in events(run / "island-0", "round")]
    return {"round": rounds} | {
        kind: [[event.get(field) for field in fields] for event in events(run / "island-0", kind)]
        for kind in ("inner", "validation", "comparison", "outlier", "heal")
    }


def case(name: str, size: int, settings: str, marks: Any = (), **options: bool) -> Any:
    return pytest.param(size, settings, options, id=name, marks=marks)


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "size, settings, options",
    [
        case("single", 1, SMALL, heals=True),
        case(
            "sharded",
            2,
            f"{SMALL} semi_sync.optimizer_state.exp_avg=1 checkpoint.async_mode=async",
            heals=True,
        ),
        case(
            "replicated",
            2,
            f"{SMALL} parallelism.data_parallel_replicate_degree=2 model.freeze=tok_embeddings",
        ),
        case(
            "tensor",
            2,
            f"{SMALL} parallelism.tensor_parallel_degree=2 optimizer.name=Muon semi_sync.guard.skip_bad_steps=true",
        ),
        case(
            "streaming",
            2,
            f"{SMALL} semi_sync.fragments=2 semi_sync.overlap=1 semi_sync.apply=rebase "
            "parallelism.fsdp_reshard_after_forward=never activation_checkpoint.mode=selective",
        ),
        case("gossip", 1, f"{SMALL} semi_sync.gossip.js_probe_every=1 island.rewarm_steps=0"),
        case("experts", 1, EXPERTS),
        *([] if TITAN_03 else [case("per-pass", 1, SMALL, per_pass=True)]),
    ],
)
def test_replayed_graphs_give_the_losses_of_the_eager_run(on_simulator, new_run, size, settings, options):
    histories = []
    for eager in (True, False):
        run = new_run("eager" if eager else "graphs", "gossip" if "gossip" in settings else "diloco")
        chosen = f"{settings} training.disable_cuda_graphs={eager}"
        for _ in ("first job", "resumed job"):
            replays = on_simulator(job, size, run=str(run), settings=chosen, **options)
            assert (replays == 0) == eager
        histories.append(history(run))
    expected, replayed = histories
    assert replayed == expected
    assert [step for step, *_ in replayed["inner"]] == list(range(1, 23))
    first, *_, before_stop, _, last = (loss for _, loss, *_ in replayed["validation"])
    # The resumed job changes the model, but the loss of three sequences need not fall within seven steps.
    assert last != before_stop and max(last, before_stop) < first
    assert replayed["comparison"] and any(event["rejected"] for event in events(run / "island-0", "outlier"))
    assert [step for step, *_ in replayed["heal"]] == ([HEALED] if options.get("heals") else [])


def job_that_loses_its_gradients(*, run: str) -> str:
    del GraphSafeTrainer.forward_backward_step
    # A GPU does not notice that a graph writes to freed gradients, so keep their memory from the simulator's check.
    kept = []
    register_optimizer_step_pre_hook(
        lambda optimizer, *_: kept.extend(p.grad for group in optimizer.param_groups for p in group["params"])
    )
    with pytest.raises(NotLearning) as raised:
        job(run=run, settings=f"{SMALL} training.disable_cuda_graphs=false", per_pass=not TITAN_03)
    return str(raised.value)


def test_without_reattached_gradients_the_island_stops_in_the_next_step(on_simulator, new_run):
    run = new_run("graphs")
    message = on_simulator(job_that_loses_its_gradients, run=str(run))
    # The first validation drops the gradients. Before torch 2.15, only the save after the rejection does.
    kind = "validation" if torch.__version__ >= "2.15" else "outlier"
    # Later versions of TorchTitan capture after two eager passes, so in the step of the first comparison.
    cause = events(run / "island-0", kind if TITAN_03 else "comparison")[0]
    assert f"no parameter has a gradient in step {cause['step'] + 1};" in message
    assert "training.disable_cuda_graphs = true" in message


def sums_of_a_graph() -> list[float]:
    total = torch.zeros((), device="sim")
    term = torch.ones((), device="sim")
    graph = torch.sim.Graph()
    with capturing(graph):
        total += 2 * term
        with pytest.raises(RuntimeError, match="during a capture"):
            total.item()
    sums = [total.item()]
    for value in (1, 10):
        term.fill_(value)
        graph.replay()
        sums.append(total.item())
    term.data = term.clone()
    with pytest.raises(RuntimeError, match="freed after its capture"):
        graph.replay()
    return sums


def test_a_simulated_graph_runs_only_in_replays_and_on_the_captured_addresses(on_simulator):
    assert on_simulator(sums_of_a_graph) == [0, 2, 22]


def test_graphs_are_off_with_cpu_offload_and_the_island_says_so(on_simulator, new_run, tmp_path):
    settings = f"{SMALL} training.steps=4 training.disable_cuda_graphs=false training.enable_cpu_offload=true"
    assert on_simulator(job, run=str(new_run("offload")), settings=settings) == 0
    assert "training.enable_cpu_offload: CUDA graphs are off" in (tmp_path / "case.log").read_text()
