"""`data show` prints what a real trainer has given its model, through a larger batch, a resume and a heal."""

import json
from collections import defaultdict
from pathlib import Path

import pytest
import torch

from harness.events import events
from tests.helpers import held_out_run, tiny
from tests.helpers.healing import HEALED_AT, FromAnother
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.cli.data_show import escaped
from torchtitan_diloco.titan import method_setup
from torchtitan_diloco.trainer import DiLoCoTrainer

SEQ_LEN = 16
ALARM = "\x1b]0;title\x07\x9b2J\r\u202e"
STAGED = "training.tokens = 800\nstages = [{ at_tokens = 100, batch_scale = 3 }]\n"

Given = dict[int, list[list[list[int]]]]
"""Step -> the token ids of each sample, for each time that the step was trained."""


def write_run(run: Path, assignment: str, more: str = "") -> Path:
    file = (
        held_out_run.write_run(
            run, semi_sync="sync_every = 4, fragments = 1, overlap = 0, outer.adaptive = false"
        )
        / "config.toml"
    )
    held_out_run.add_source(run)
    (run / "verses.txt").write_text("\n\n".join(f"Sing {ALARM} {i} times." for i in range(40)))
    text = file.read_text().replace("data = {", f'data = {{assignment = "{assignment}", ')
    text = text.replace("training = {local_batch_size = 2, seq_len = 16, steps = 7}", "")
    training = f"training.local_batch_size = 2\ntraining.seq_len = {SEQ_LEN}\ntraining.steps = 16\n"
    file.write_text(text.replace('/verses", ', '/verses", name = "songs", ') + training + more)
    return run


def train(run: Path, given: Given, stop_at: int = 0) -> None:
    step = DiLoCoTrainer.train_step

    def watched(self: DiLoCoTrainer, batches) -> None:
        rows: list[list[int]] = []
        number = self.step

        def look(_: torch.nn.Module, inputs: tuple[torch.Tensor, ...]) -> None:
            if torch.is_grad_enabled() and len(rows) * SEQ_LEN < tokens:
                rows.extend(inputs[0].reshape(-1, SEQ_LEN).tolist())

        tokens = self.tokens_per_step  # the guard may repeat the passes
        with self.model_parts[0].tok_embeddings.register_forward_pre_hook(look):
            step(self, batches)
        given[number].append(rows)
        if number == stop_at:
            self.drain.request("walltime")

    with pytest.MonkeyPatch.context() as patch, tiny.single_rank():
        patch.setattr(DiLoCoTrainer, "train_step", watched)
        held_out_run.train(run=str(run), overrides=["--validation.enable=false"])


def show(run: Path, capsys, *options: object) -> str:
    capsys.readouterr()
    assert dispatch(["data", "show", str(run), *map(str, options)]) == 0
    return capsys.readouterr().out


def assert_shown(run: Path, given: Given, capsys) -> None:
    for step, attempts in given.items():
        for attempt, rows in enumerate(attempts, 1):
            lines = show(run, capsys, "--step", step, "--attempt", attempt, "--json").splitlines()
            assert [json.loads(line)["tokens"] for line in lines] == rows


@pytest.mark.slow
@pytest.mark.parametrize("assignment", ["elastic", "shards"])
def test_every_step_is_shown_through_a_larger_batch_and_a_resume(assignment, tmp_path, capsys):
    run = write_run(tmp_path / "run", assignment, STAGED)
    given: Given = defaultdict(list)
    train(run, given, stop_at=10)
    train(run, given)
    assert [len(given[step][0]) for step in (1, 8, 9, 11)] == [2, 2, 6, 6]
    logged = {event["step"]: event["tokens"] for event in events(run / "island-0", "inner")}
    assert logged == {step: SEQ_LEN * len(attempts[0]) for step, attempts in given.items()}
    assert_shown(run, given, capsys)

    text = "".join(show(run, capsys, "--island", 0, "--step", step) for step in (9, 10, 11))
    assert "songs: sequence" in text and "the king had" in text and "micro-batch 2" in text
    assert "\\x1b" in text and text.replace("\n", "").isprintable()
    for wrong, remedy in (
        (["--step=99"], "the nearest is step"),
        (["--step=1", "--island=3"], "give one of the islands"),
        (["--step=1", "--attempt=2"], "from 1 to 1"),
    ):
        assert dispatch(["data", "show", str(run), *wrong]) == 2
        assert remedy in capsys.readouterr().err


@pytest.mark.ci
def test_the_steps_after_a_heal_are_shown(tmp_path, capsys, monkeypatch):
    run = write_run(tmp_path / "run", "elastic")
    monkeypatch.setattr(method_setup, "make_transport", lambda *parts: FromAnother(parts[-1]))
    given: Given = defaultdict(list)
    train(run, given)
    assert min(given) == HEALED_AT + 1
    assert_shown(run, given, capsys)


def test_control_characters_are_spelled_out_and_scripts_keep_their_joiners():
    assert escaped(ALARM) == r"\x1b]0;title\x07\x9b2J\r\u202e"
    text = "\u0645\u06cc\u200c\u0631\u0648\u0645\u3000\u65e5\u672c\t."
    assert escaped(text) == text
