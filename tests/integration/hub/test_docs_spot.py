"""docs/guides/spot.md with a tiny model: the machine is killed and wiped three times, and the run finishes."""

import json
import shutil
import tomllib
from contextlib import ExitStack

import pytest
import tomli_w

from harness.ports import free_port
from harness.real_run import RunFolder
from tests.helpers.doc_pages import blocks, commands, follow, running
from tests.helpers.timeouts import HANG_S, port_of, until

PAGE = blocks("guides/spot.md")
(INIT,), (COPY, PREFLIGHT, TRAIN), (AUDIT,) = (commands(text) for kind, text in PAGE if kind == "bash")
DIRECT = {"no_proxy": "127.0.0.1"}
STEP_TOKENS = 64


def small_run(method):
    """Return the guide's file with a small model and short times."""
    run = tomllib.loads(next(text for kind, text in PAGE if kind == "toml"))
    run["model"] |= {"n_layers": 1, "dim": 32, "n_heads": 2, "ffn_dim": 64}
    run["training"] |= {"seq_len": STEP_TOKENS, "local_batch_size": 1, "mixed_precision_param": "float32"}
    run["lr_scheduler"] = {"warmup_steps": 2}
    run["semi_sync"] |= {"method": method, "sync_every": 8}
    run["transport"]["urls"] = [f"https://127.0.0.1:{free_port()}"]
    run["debug"] = {"pace_step_seconds": 0.1}
    return tomli_w.dumps(run)


def run_command(command, folder):
    return follow([("bash", command)], folder, DIRECT)[command]


@pytest.mark.real_processes
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("method", ["decoupled", "diloco"])
def test_a_machine_that_is_killed_and_wiped_three_times_leaves_a_clean_run(tmp_path, method):
    host, steady, spot = (tmp_path / name for name in ("our-run", "steady", "spot"))
    host.mkdir()
    (host / "run.toml").write_text(small_run(method))
    run_command(INIT, host)

    def boot(folder, island):
        """Follow the guide on an empty disk. scp is a local copy."""
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        copy = COPY.replace("scp", "cp").replace("'hub.example.org:", f"{tmp_path}/").replace("'", "")
        run_command(copy.replace("island-1", f"island-{island}"), folder)
        run_command(PREFLIGHT.replace("--island 1", f"--island {island}"), folder)
        train = TRAIN.replace("--nproc_per_node 8", f"--master_port {free_port()} --nproc_per_node 1")
        return running(train.replace("--island.id 1", f"--island.id {island}"), folder, **DIRECT)

    runs = [RunFolder(folder / "outputs" / "run") for folder in (steady, spot)]

    def merges(island, of):
        """Return the slots in an island's events that have the work of island ``of``."""
        return [
            e["round"]
            for e in runs[island].events(island, "round")
            if e["committed"] and of in e["participants"]
        ]

    with ExitStack() as stack:
        hub = stack.enter_context(running("torchtitan-diloco hub serve run.toml --port-file port", host))
        port_of(hub, host / "port")
        first = stack.enter_context(boot(steady, 0))
        until(lambda: merges(0, of=0), "a merge of the first island")
        wiped = []
        for _ in range(3):
            with boot(spot, 1):  # leaving this kills all of its processes
                until(lambda: len(merges(1, of=1)) >= 3, "merges of the machine's work")
                wiped += merges(1, of=1)
        last = stack.enter_context(boot(spot, 1))
        until(lambda: len(merges(1, of=1)) >= 3, "merges of the last machine's work")
        budget = runs[0].events(0, "round")[-1]["total_tokens"] + 300 * STEP_TOKENS
        run_command(f"torchtitan-diloco amend run.toml --training.tokens {budget}", steady)
        assert first.wait(HANG_S) == last.wait(HANG_S) == 0

    assert [run.state(island)["state"] for island, run in enumerate(runs)] == ["done", "done"]
    assert set(wiped) <= set(merges(0, of=1)), "the work of the wiped machines is in the model"
    ours, theirs = (run.digests(island) for island, run in enumerate(runs))
    assert max(ours) == max(theirs) and ours[max(ours)] == theirs[max(theirs)]
    for folder in (steady, spot):
        assert "every sample was consumed at most once" in run_command(AUDIT, folder)
        audit = json.loads(run_command(f"{AUDIT} --json", folder))
        print(audit)
        assert not audit["partial"]
