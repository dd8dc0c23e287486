"""Runs and readers for the stored formats that came after 0724af7. See ``formats``, whose files these build on."""

import contextlib
import json
import os
import shutil
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec

from tests.unit.compat import formats, scenario
from torchtitan_diloco.cli import dispatch, sweep
from torchtitan_diloco.hub.storage.island_records import GossipProgress
from torchtitan_diloco.hub.storage.store import FileStore
from torchtitan_diloco.island.frozen import were_frozen_exchanged
from torchtitan_diloco.net.inbox import Inbox
from torchtitan_diloco.observe.summary.folder import load_hub_report
from torchtitan_diloco.semi_sync.data.token_account import TokenAccount
from torchtitan_diloco.semi_sync.methods.decoupled.unmerged import SavedProgress
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.store.milestones import list_milestones
from torchtitan_diloco.store.outer_state import OuterParts
from torchtitan_diloco.store.rollbacks import requested_rollbacks

_STOPPED = "--training.steps 16 --checkpoint.interval 100 --milestones.interval 8"
RUNS = {
    "leased": f"{_STOPPED} --data.assignment elastic --training.tokens 512 --model.freeze tok_embeddings",
    "sparse": (
        f"{_STOPPED} --semi_sync.codec.wire topk_2bit --semi_sync.codec.density 0.125 "
        "--semi_sync.codec.error_decay 0.6 --semi_sync.codec.result exact"
    ),
}
"""Job name -> arguments of `run`. Both were stopped after step ``formats.STOP``. "sparse" was then rolled back to step 8,
resumed, and stopped at the same step as before."""
RESTORED = Path("outputs/restored/island-0")
"""A decoupled island that was stopped with unmerged progress, resumed, and crashed before its next checkpoint."""
SWEEP = "tiny.toml --seeds 1 --job.name swept --training.steps 4 --data.held_out 0.1 --validation.enable true"
FILES = (
    *(f"outputs/{name}/**/*" for name in RUNS),
    f"{RESTORED}/*.json", f"{RESTORED}/checkpoint/*/*.json", f"{RESTORED}/checkpoint/*/*.safetensors",
    "outputs/swept.sweep/runs/*/outcome.json",
)  # fmt: skip


def store() -> None:
    """Write ``FILES``."""
    with mock.patch.dict(os.environ, STOP_AFTER=str(formats.STOP)):
        assert [formats.launch(name, RUNS) for name in RUNS] == [75, 75]
        assert dispatch(["rollback", "outputs/sparse", "--step", "8"]) == 0
        assert formats.launch("sparse", RUNS) == 75
    assert sweep.main(SWEEP.split(), formats.edges()) == 0
    # Timing decides whether the stop leaves progress that the next start can keep.
    assert any(_store_restored() for _ in range(5))


def _store_restored() -> bool:
    shutil.rmtree(RESTORED.parent, ignore_errors=True)
    with scenario.hub("restored") as url:
        flags = f"--job.name restored --semi_sync.method decoupled --transport.urls {url} --training.steps 16"
        with formats.stopping_after(5):
            scenario.train("tiny.toml", "restored", *flags.split())
        crash = mock.patch("torchtitan_diloco.trainer.DiLoCoTrainer.train_step", side_effect=MemoryError)
        with crash, contextlib.suppress(MemoryError):
            scenario.train("tiny.toml", "restored", *flags.split())
    return (RESTORED / "restored.json").exists()


def _resume(name: str) -> dict[str, Any]:
    run, run_id = Path("outputs", name), formats.run_id(name)
    with scenario.hub(run_id, run / "syncer") as url:
        result = scenario.train(run / "config.toml", run_id, "--transport.urls", url)
    return result | {"ledger": scenario.ledger(run), "tokens": _account(run / "island-0", run_id)}


def resume_leased() -> dict[str, Any]:
    return _resume("leased")


def resume_sparse() -> dict[str, Any]:
    return _resume("sparse")


def later_checkpoints() -> dict[str, Any]:
    exchanged = {name: were_frozen_exchanged(Path(f"outputs/{name}/island-0/checkpoint")) for name in RUNS}
    return formats.outer_checkpoints(RUNS) | {"frozen parameters were exchanged": exchanged}


def later_hub_states() -> dict[str, Any]:
    return {name: scenario.hub_state(Path("outputs", name)) for name in RUNS}


def later_result_logs() -> dict[str, Any]:
    return formats.result_logs(RUNS)


def stored_milestones() -> dict[str, Any]:
    """The islands' and the hubs' milestones as commands read them, and the hubs' as a rollback does."""
    found = {}
    for folder in sorted(Path("outputs").glob("**/milestones")):
        for milestone in list_milestones(folder):
            description, tensors = OuterParts().read(milestone.path)
            values = [description, {name: scenario.sample(tensor) for name, tensor in tensors.items()}]
            if milestone.hub:
                with contextlib.closing(FileStore(folder.parent)) as hub:
                    snapshot = hub.read_milestone(milestone)
                values += [snapshot.spec.to_json(), snapshot.state.describe()]
            found[str(milestone.path)] = values
    return found


def rollback_requests() -> dict[str, Any]:
    return {"sparse": msgspec.to_builtins(requested_rollbacks(Path("outputs/sparse")))}


def _account(island: Path, run_id: str, fragments: int = 2) -> dict[str, Any]:
    account = TokenAccount(mock.Mock(Trace, folder=island), run_id, [1] * fragments)
    assert account.joins, "the stored account was not accepted"
    return {"joins": account.joins} | {
        name: getattr(account.counts(), name) for name in ("steps", "trained", "merged", "lost")
    }


def accounts() -> dict[str, Any]:
    return {
        name: _account(Path(f"outputs/{name}/island-0"), formats.run_id(name), 1 if name == "gossip" else 2)
        for name in (*formats.RUNS, *RUNS)
    }


def unmerged_deltas() -> dict[str, Any]:
    found = {}
    for island in (*sorted(Path("outputs/decoupled").glob("island-*")), RESTORED):
        (checkpoint,) = island.glob("checkpoint/step-*")
        (description, tensors), saved = OuterParts().read(checkpoint), SavedProgress(island)
        joins = json.loads((island / "account.json").read_text().partition("\n")[0])["joins"]
        saved.restore(description["own"], tensors, joins)
        found[str(island)] = {
            "deltas": msgspec.to_builtins(saved.deltas),
            "first resume": saved.is_first_resume,
            "tensors": {name: scenario.sample(tensor) for name, tensor in saved.tensors.items()},
        }
    return found


def gossip_progress() -> dict[str, Any]:
    GossipProgress(Path("outputs/gossip/syncer"), formats.run_id("gossip"), relay := Inbox(60))
    return relay.turns


def hub_report() -> dict[str, Any]:
    return msgspec.to_builtins(load_hub_report(Path("outputs/decoupled/syncer")))


def sweep_outcomes() -> dict[str, Any]:
    """A sweep finds a run by the digest of its settings, so this pins that too."""
    outcomes = {}
    for trial in sweep.plan(*sweep.parse(SWEEP.split())).trials:
        # From 1.1.0 on, a name's suffix is the digest of the code, which differs in every checkout.
        (stored,) = trial.folder.parent.glob(f"{trial.folder.stem}*")
        if stored.suffix:
            stored.rename(trial.folder)
        outcomes[stored.name] = msgspec.to_builtins(trial.outcome())
    return outcomes


READERS = {
    read.__name__: read
    for read in (
        later_checkpoints, later_hub_states, later_result_logs, stored_milestones, rollback_requests, accounts,
        unmerged_deltas, gossip_progress, hub_report, sweep_outcomes,
    )
}  # fmt: skip
