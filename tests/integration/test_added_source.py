"""Two real sites gain a source while they train. One of them is late with the file, and then with the corpus."""

import shutil
import signal
from contextlib import ExitStack, chdir
from pathlib import Path

import pytest

from harness.hub_islands import RUN
from harness.real_run import HandStarted
from tests.helpers.divided_corpora import command, write_token_files
from tests.helpers.event_schema import problems
from tests.helpers.hub_process import HubProcess
from tests.helpers.lighthouse_process import LighthouseProcess
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.store.events import MISSING_SOURCE
from torchtitan_diloco.store.model_record import CORPORA, ModelRecord

ROUND = 2 * 10 * 16 * 16
"""The tokens of both islands in a sync interval."""
SETTINGS = """
model = { name = "llama3", hf_assets_path = "bundled:bpe2048", n_layers = 1, dim = 32, n_heads = 2, ffn_dim = 64 }
training = { local_batch_size = 16, seq_len = 16, steps = 400, tokens = 1e9 }
lr_scheduler.warmup_steps = 2
checkpoint = { enable = true, interval = 1000 }
validation = { enable = true, freq = 1000, sequences = 32 }
milestones.interval = 100
lighthouse.heartbeat_timeout_s = 15
debug.pace_step_seconds = 0.2
"""


class Site:
    def __init__(self, folder: Path, island: int, settings: str, stack: ExitStack) -> None:
        self.folder = folder / f"site{island}"
        self._island = island
        self._settings = f'{SETTINGS}job.name = "{RUN}"\n{settings}\n[[data.sources]]\npath = "web"\n'
        self._stack = stack
        shutil.copytree(folder / "web", self.folder / "web")
        (self.folder / "run.toml").write_text(self._settings)

    def add_math(self, at_tokens: int) -> None:
        table = '[[data.sources]]\npath = "math"\nweight = 0\n'
        stage = f"[[stages]]\nat_tokens = {at_tokens}\nweights = {{ web = 1, math = 3 }}\n"
        (self.folder / "run.toml").write_text(self._settings + table + stage)

    def start(self) -> None:
        self.job = HandStarted(
            self.folder, self.folder / "run.toml", "--island.id", str(self._island), name=RUN
        )
        self._stack.callback(self.job.stop)

    def restart(self) -> None:
        for trainer in self.job.trainers(self._island):
            trainer.send_signal(signal.SIGTERM)
        assert self.job.end(200) == 0, self.job.output
        self.start()

    def run(self, command: str, *options: str) -> None:
        with chdir(self.folder):
            assert dispatch([command, "run.toml", *options]) == 0

    def events(self, kind: str) -> list[dict]:
        return self.job.events(self._island, kind)

    def merged(self) -> int:
        return self.events("budget")[-1]["merged"]

    def await_merges(self, count: int = 2) -> None:
        """Wait until this island has seen both islands in further merges."""
        seen = len(self.events("round"))

        def merges(island: int) -> int:
            return sum(island in event["participants"] for event in self.events("round")[seen:])

        self.job.until(lambda: min(merges(0), merges(1)) >= count, 200)

    def await_stop(self) -> None:
        assert self.job.end(200) == 0, self.job.output
        state = self.job.state(self._island)
        assert (state["state"], state["phase"]) == ("resume", MISSING_SOURCE) and "math" in state["reason"]


@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", ["gloo", "hub"])
def test_two_sites_gain_a_source_and_neither_trains_without_it(kind, tmp_path, capsys):
    for seed, name in enumerate(["web", "math"]):
        command("verify", write_token_files(tmp_path / name, files=20, documents=1000, seed=seed))
    with ExitStack() as stack:
        settings = "[semi_sync]\nnum_islands = 2\nsync_every = 10\nfragments = 2\noverlap = 1\n"
        if kind == "gloo":
            lighthouse = stack.enter_context(LighthouseProcess(tmp_path, heartbeat_s=15.0))
            settings = f'lighthouse.address = "{lighthouse.address}"\n{settings}'
        else:
            folder = tmp_path / "hub"
            assert (
                dispatch(["hub", "init", str(folder), "--host=127.0.0.1", "--islands=2", f"--name={RUN}"])
                == 0
            )
            tokens = str(folder / "tokens.toml")
            hub = HubProcess(tmp_path, "--milestones.interval=100", heartbeat_timeout_s=15.0, tokens=tokens)
            stack.callback(hub.kill)
            hub.start()
            settings += f'method = "decoupled"\n[transport]\nkind = "hub"\nurls = ["{hub.url}"]\n'
            settings += f'token_file = "{folder}/sites/island-ID/island-{RUN}.token"\n'
        early, late = (
            Site(tmp_path, island, settings.replace("island-ID", f"island-{island}"), stack)
            for island in (0, 1)
        )
        early.start()
        late.start()
        early.await_merges()

        shutil.copytree(tmp_path / "math", early.folder / "math")
        command("verify", early.folder / "math")
        early.add_math(500_000_000)
        early.run("amend", "--stages")
        early.restart()
        early.await_merges()  # with a peer that has the older file
        late.job.until(lambda: any(event["kind"] == MISSING_SOURCE for event in late.events("alert")))
        capsys.readouterr()
        with chdir(late.folder):
            dispatch(["status", str(late.job.path)])
        assert '"math"' in capsys.readouterr().out
        late.run("validate", "--island.id=1", "--all")
        assert '"math"' in "".join(capsys.readouterr())

        threshold = early.merged() + ROUND
        early.add_math(threshold)
        early.run("amend", "--stages")
        late.await_stop()
        steps = len(late.events("inner"))
        late.add_math(threshold)
        late.start()
        late.await_stop()
        assert len(late.events("inner")) == steps and audit_run([late.job.path]).ok

        shutil.copytree(tmp_path / "math", late.folder / "math")
        late.start()
        late.await_merges(count=8)
        early.run("amend", f"--training.tokens={early.merged() + 4 * ROUND}")
        assert (early.job.end(200), late.job.end(200)) == (0, 0), early.job.output + late.job.output

    report = audit_run([early.job.path, late.job.path])
    assert report.ok and not report.partial and not any(row.repeated or row.epoch for row in report.epochs)
    before, stage = (mixture.consumed for mixture in report.mixtures)
    assert list(before) == ["web"]
    assert stage["math"] / sum(stage.values()) == pytest.approx(0.75, abs=0.02)
    assert [event["weights"] for event in late.events("mixture")] == [{"web": 1, "math": 3}]
    assert problems(late.job.events(1)) == []
    losses = [site.events("validation")[-1]["sources"] for site in (early, late)]
    assert losses[0].keys() == losses[1].keys() == {"web", "math"}
    if kind == "hub":
        final = max((tmp_path / RUN).rglob("model_record.json"), key=lambda file: file.stat().st_mtime)
        assert ModelRecord.read(final.parent, {}, "").settings[CORPORA].keys() == {"web", "math"}
