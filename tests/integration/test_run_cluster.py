"""Islands started as on a cluster, with one torchrun each and a shared Lighthouse: training and error messages."""

import contextlib
import json
import re
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.real_run import HandStarted, offline, traces_of_ours, write_config
from tests.golden.compare import check_run, read_send
from tests.golden.reference import Outer
from tests.helpers import event_schema
from tests.helpers.timeouts import HANG_S, port_of
from torchtitan_diloco.cli.data import main as data_command
from torchtitan_diloco.data.preparing.prepare import prepare

STEPS = 24
OTHER_TEXT = "And God said, Let there be light: and there was light. "


@pytest.fixture(scope="module")
def lighthouse(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Start `torchtitan-diloco lighthouse` on a free port and provide its address."""
    folder = tmp_path_factory.mktemp("lighthouse")
    command = ["lighthouse", "--bind", "127.0.0.1:0", "--port-file", str(folder / "port")]
    server = subprocess.Popen(
        [sys.executable, "-m", "torchtitan_diloco", *command], cwd=folder, env=offline()
    )
    try:
        yield f"http://127.0.0.1:{port_of(server, folder / 'port')}"
        server.terminate()
        assert server.wait(10) == 0
    finally:
        server.kill()


@pytest.fixture(scope="module")
def islands(
    tmp_path_factory: pytest.TempPathFactory,
    corpus: Path,
    lighthouse: str,
    amended: list[subprocess.CompletedProcess[str]],
) -> Iterator[list[HandStarted]]:
    """README's two commands: island 0 of 2 ranks and island 1 of 1 rank, each in a cluster (folder) of its own.

    During training, `amend` on island 0's cluster changes H from 5 to 3 (``amended``), and a stack dump is requested.
    """
    started = []
    with contextlib.ExitStack() as stack:
        for island, ranks in enumerate((2, 1)):
            cwd = tmp_path_factory.mktemp(f"cluster-{island}")
            arguments = (
                "--island.id",
                str(island),
                "--lighthouse.address",
                lighthouse,
                "--training.steps",
                str(STEPS),
                "--debug.pace_step_seconds",
                "0.25",
                "--debug.dump_sends",
                "--job.edition=1",  # the fixed outer step and the common start, which the tests' figures assume
            )
            started.append(HandStarted(cwd, write_config(cwd, corpus), *arguments, ranks=ranks))
            stack.callback(started[-1].stop)
        first, config = started[0], started[0].path.parents[1] / "trial.toml"
        first.until((first.island(0) / "state.json").exists)
        with ThreadPoolExecutor(1) as pool:
            asked = pool.submit(amend, config, "--semi_sync.sync_every", "3")
            first.until(lambda: first.step(0))
            (first.island(0) / "dump").touch()
            amended.append(asked.result())
        for one in started:
            assert one.end() == 0, one.output[-6000:]
        yield started


@pytest.fixture(scope="module")
def amended() -> list[subprocess.CompletedProcess[str]]:
    """Filled in by ``islands``."""
    return []


def amend(*arguments: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "torchtitan_diloco", "amend", *map(str, arguments)],
        cwd=Path(str(arguments[0])).parent, env=offline(), capture_output=True, text=True, timeout=HANG_S, check=False,
    )  # fmt: skip


def test_two_islands_started_by_hand_train_one_model(islands: list[HandStarted]) -> None:
    digests = [one.digests(island) for island, one in enumerate(islands)]
    assert digests[0] == digests[1] and len(digests[0]) > STEPS // 5
    for island, one in enumerate(islands):
        events = one.events(island)
        assert event_schema.problems(events) == []
        rounds = [event for event in events if event["event"] == "round"]
        # tokens^2 / steps: with 2 ranks it has trained twice as many tokens, in batches twice as large.
        assert all(
            e["participants"] == [0, 1] and e["weights"] == pytest.approx([4 / 5, 1 / 5]) for e in rounds
        )
        assert [e["step"] for e in events if e["event"] == "inner"] == list(range(1, STEPS + 1))
        assert {e["tokens"] for e in events if e["event"] == "inner"} == {(2 - island) * 64}
        assert one.state(island)["state"] == "done" and one.state(island)["step"] == STEPS


def test_a_setting_that_is_amended_on_one_cluster_changes_for_all_at_the_same_slot(
    islands: list[HandStarted], amended: list[subprocess.CompletedProcess[str]]
) -> None:
    changes = [event for island, one in enumerate(islands) for event in one.events(island, "amend")]
    assert len(changes) == 2 and changes[0]["id"] == changes[1]["id"]
    slot = changes[0]["slot"]
    assert [change["slot"] for change in changes] == [slot, slot]
    assert amended[0].returncode == 0 and amended[0].stderr == ""
    assert amended[0].stdout == (
        f"requested: semi_sync.sync_every = 3\nall islands have agreed: the change applies from slot {slot} on\n"
    )
    due = [*range(5, 5 * slot + 1, 5), *range(5 * slot + 3, STEPS, 3), STEPS]
    for island, one in enumerate(islands):
        assert [event["step"] for event in one.events(island, "round")] == due
    again = amend(islands[0].path.parents[1] / "trial.toml", "--semi_sync.sync_every", "4")
    assert again.returncode == 2 and "the run is done, so there is nothing left to change" in again.stderr


def test_the_reference_reproduces_them_bit_for_bit(islands: list[HandStarted], tmp_path: Path) -> None:
    """TorchTitan's trainer, unequal islands, an amended H: the same anchors, momenta and weights in NumPy."""
    for island, one in enumerate(islands):
        (tmp_path / f"island-{island}").symlink_to(one.island(island).absolute())
    amended = [{key: e[key] for key in ("id", "slot", "changes")} for e in islands[0].events(0, "amend")]
    outer = Outer(lr=0.7, momentum=0.9, nesterov=True, weight="tokens", amendments=amended)
    results = check_run(tmp_path, [0, 1], outer, gloo=True)
    assert [result.slot for result in results] == list(islands[0].digests(0))
    assert results[-1].anchor.size > 1_000_000
    assert results[0].weights == (0.8, 0.2)
    for island in (0, 1):
        sent = read_send(tmp_path / f"island-{island}" / "sends" / "slot-000000.safetensors")
        assert (sent.steps, sent.tokens) == (5, 5 * 64 * (2 - island))


def test_audit_of_their_clusters_accounts_for_every_sample(
    islands: list[HandStarted], capsys: pytest.CaptureFixture[str]
) -> None:
    """One sequence a step and rank, on three ranks."""
    clusters = [str(one.path) for one in islands]
    assert data_command(["audit", *clusters]) == 0
    assert "every sample was consumed at most once" in capsys.readouterr().out
    assert data_command(["audit", *clusters, "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    (epoch,) = report["epochs"]
    assert report["slot"] == max(islands[0].digests(0))
    assert epoch["consumed"] == STEPS * 3
    assert epoch["consumed"] + epoch["unread"] == epoch["samples"]
    assert report["problems"] == [] and report["notes"] == []


def test_touching_dump_in_an_islands_folder_writes_the_stacks_of_each_of_its_ranks(
    islands: list[HandStarted],
) -> None:
    """No debugger is needed, and training continues."""
    logs = islands[0].island(0) / "logs"
    assert {path.name for path in logs.glob("stacks*")} == {"stacks-rank-0.txt", "stacks-rank-1.txt"}
    for path in logs.glob("stacks*"):
        training = path.read_text().partition("thread MainThread:")[2].partition("\nthread ")[0]
        assert "torchtitan_diloco/train.py" in training and "Trainer.train" in training
    assert not islands[0].events(0, "drain") and not list(islands[1].island(1).glob("logs/stacks*"))


def test_every_island_logs_its_effective_timeouts_once(islands: list[HandStarted]) -> None:
    for one in islands:
        said = "timeouts:\n  lighthouse.heartbeat_timeout_s = 3 s: time without a heartbeat"
        assert one.output.count(said) == 1


def test_islands_started_by_hand_log_no_stack_trace_and_no_abort(islands: list[HandStarted]) -> None:
    for one in islands:
        for words in ("Traceback", "FATAL", "core dumped", "terminate called"):
            assert words not in one.output
        assert one.processes() == []


@pytest.fixture(scope="module")
def taken_port() -> Iterator[int]:
    with socket.create_server(("127.0.0.1", 0)) as holder:
        yield holder.getsockname()[1]


WRONG = {
    # name -> (arguments, error message)
    "tokenizer": (
        ("--model.hf_assets_path", "nowhere"),
        'model.hf_assets_path: folder "nowhere" does not exist',
    ),
    "port": (("--island.port", "TAKEN"), "island.port = TAKEN: cannot listen on 127.0.0.1:TAKEN"),
    "lighthouse": (
        ("--lighthouse.address", "http://127.0.0.1:9"),
        "lighthouse.address = http://127.0.0.1:9: no Lighthouse answers there",
    ),
    "batch": (("--training.local_batch_size", "40000"), "data.sources.path: "),
}


@pytest.fixture(scope="module")
def wrong(
    tmp_path_factory: pytest.TempPathFactory, corpus: Path, lighthouse: str, taken_port: int
) -> Iterator[dict[str, HandStarted]]:
    """Run islands with one configuration error each, two at a time, until all have exited."""
    started: dict[str, HandStarted] = {}
    with contextlib.ExitStack() as stack:
        for name, (arguments, _) in WRONG.items():
            for one in list(started.values())[:-1]:
                one.end()
            cwd = tmp_path_factory.mktemp(name)
            arguments = tuple(str(taken_port) if a == "TAKEN" else a for a in arguments)
            if name != "lighthouse":
                arguments = ("--lighthouse.address", lighthouse, *arguments)
            started[name] = HandStarted(cwd, write_config(cwd, corpus), *arguments, name=f"wrong-{name}")
            stack.callback(started[name].stop)
        for one in started.values():
            one.end()
        yield started


@pytest.mark.parametrize("name", WRONG)
def test_a_trainer_refuses_in_one_sentence_durably_and_without_a_stack_trace(
    wrong: dict[str, HandStarted], taken_port: int, name: str
) -> None:
    one, sentence = wrong[name], WRONG[name][1].replace("TAKEN", str(taken_port))
    assert one.process.returncode == 1  # torchrun's exit code, regardless of its child's
    assert re.search(r"exitcode +: 2 ", one.output)
    state = one.state(0)
    assert event_schema.state_problems(state) == []
    # The Lighthouse may be reachable when the island restarts, for example in the next job of a chain.
    after = "resume" if name == "lighthouse" else "fatal"
    assert state["state"] == after and state["reason"].startswith(sentence)
    assert state["phase"] == {"lighthouse": "membership wait", "batch": ""}.get(name, "access")
    assert one.output.count(f"error: {state['reason']}\n") == 1
    assert traces_of_ours(one.output) == []
    events = one.events(0)
    assert event_schema.problems(events) == []
    (error,) = [event for event in events if event["event"] == "error"]
    assert (error["kind"], error["message"]) == ("config", state["reason"])
    assert not (one.island(0) / "checkpoint").exists() or not any((one.island(0) / "checkpoint").iterdir())


def test_an_island_whose_peers_never_join_reports_that_it_only_waited(
    tmp_path: Path, corpus: Path, lighthouse: str
) -> None:
    """The job chain needs this: it stops after several jobs fail to save a checkpoint through their own fault."""
    settings = ("--lighthouse.address", lighthouse, "--lighthouse.patience_s", "1", "--island.id", "1")
    one = HandStarted(tmp_path, write_config(tmp_path, corpus), *settings, name="early")
    try:
        assert one.end() == 0, one.output
    finally:
        one.stop()
    state = one.state(1)
    assert (state["state"], state["phase"]) == ("resume", "membership wait")
    assert (
        event_schema.state_problems(state) == [] and "waited 1 s (lighthouse.patience_s)" in state["reason"]
    )


def test_a_trainer_refuses_an_unknown_key_with_its_line(tmp_path: Path, corpus: Path) -> None:
    config = write_config(tmp_path, corpus)
    config.write_text(config.read_text().replace("sync_every", "sync_evry"))
    line = next(n for n, words in enumerate(config.read_text().splitlines(), 1) if "evry" in words)
    done = subprocess.run(
        [sys.executable, "-m", "torchtitan_diloco.train", "--job.config_file", str(config)],
        cwd=tmp_path, env=offline(), capture_output=True, text=True, timeout=HANG_S, check=False,
    )  # fmt: skip
    assert done.returncode == 2
    assert done.stderr.startswith(f"error: {config}:{line}: semi_sync.sync_evry: unknown key")
    assert not (tmp_path / "outputs").exists()


def test_islands_with_different_corpora_refuse_to_train_together_naming_the_manifest(
    tmp_path: Path, corpus: Path, lighthouse: str
) -> None:
    text = tmp_path / "other.txt"
    text.write_text(OTHER_TEXT * 200)
    prepare([text], "bundled:bpe2048", 64, tmp_path / "other")
    started = []
    with contextlib.ExitStack() as stack:
        for island, data in enumerate((corpus, tmp_path / "other")):
            cwd = tmp_path / f"cluster-{island}"
            cwd.mkdir()
            arguments = ("--island.id", str(island), "--lighthouse.address", lighthouse)
            started.append(HandStarted(cwd, write_config(cwd, data), *arguments, name="differing-data"))
            stack.callback(started[-1].stop)
        deadline = time.monotonic() + 120
        while all(one.process.poll() is None for one in started) and time.monotonic() < deadline:
            time.sleep(0.1)
        for island, one in enumerate(started):
            for trainer in one.trainers(island):  # island 0 has started the run alone
                trainer.terminate()
            one.end()
        first, second = (one.state(island) for island, one in enumerate(started))
    assert first["state"] in ("resume", "done") and second["state"] == "fatal"
    assert "must agree on data.manifest: " in second["reason"]
    assert f"input bytes: {text.stat().st_size} here" in second["reason"]
    assert started[1].events(1, "inner") == []
    assert all(event["participants"] == [0] for event in started[0].events(0, "round"))
    for one in started:
        assert traces_of_ours(one.output) == []
