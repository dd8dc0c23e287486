"""Settings and tapes that the decoupled method rejects."""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest

from harness.real_run import QUICKSTART
from torchtitan_diloco.cli.run import main
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.semi_sync.methods.decoupled.replay import ReplayGateway

DECOUPLED = "--semi_sync.method decoupled --transport.kind hub"


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--semi_sync.method decoupled", 'set transport.kind = "hub"'),
        ("--semi_sync.decoupled.quorum 2", 'needs semi_sync.method = "decoupled"'),
        (f"{DECOUPLED} --semi_sync.decoupled.quorum 3", "at most semi_sync.num_islands"),
        (f"{DECOUPLED} --island.own_sync_every 5", "own speed"),
    ],
)
def test_unusable_settings_are_refused_with_a_remedy(words: str, message: str) -> None:
    with pytest.raises(UserError, match=message):
        load_config(QUICKSTART, words.split())


@pytest.mark.parametrize(
    ("islands", "kinds", "message"),
    [
        (0, [], "cannot read"),
        (2, ["start", "send", "end"], "a field is missing"),
        (2, ["start"], "did not finish"),
        (2, ["start", "start", "end"], "restarted"),
        (3, ["start", "end"], "--islands 3"),
    ],
)
def test_an_unusable_tape_is_refused_before_the_launch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, islands: int, kinds: list[str], message: str
) -> None:
    monkeypatch.chdir(tmp_path)
    for island in range(islands):
        (folder := tmp_path / f"island-{island}").mkdir()
        lines = [json.dumps({"kind": kind, "turn": 0, "step": 0}) for kind in kinds]
        (folder / "tape.jsonl").write_text("\n".join(lines))
    with pytest.raises(UserError, match=message):
        main([str(QUICKSTART), *DECOUPLED.split(), "--replay", str(tmp_path)])


@pytest.mark.parametrize(("recorded", "step"), [(0, 24), (24, 0)], ids=["resumed replay", "late joiner"])
def test_only_a_resumed_replay_is_told_to_start_fresh(tmp_path: Path, recorded: int, step: int) -> None:
    (folder := tmp_path / "island-1").mkdir()
    lines = [json.dumps({"kind": kind, "turn": 0, "step": recorded}) for kind in ("start", "end")]
    (folder / "tape.jsonl").write_text("\n".join(lines))
    config = load_config(
        QUICKSTART, [*DECOUPLED.split(), "--semi_sync.decoupled.replay", str(tmp_path)]
    ).config
    loop = SimpleNamespace(setup=SimpleNamespace(config=config.semi_sync, island=1))
    with pytest.raises(UserError, match=f"island 1 begins at step {recorded}, .* at step {step};") as caught:
        ReplayGateway(loop, None, step)
    message = str(caught.value)
    assert ("--fresh" in message, "joined late" in message) == (step > 0, step == 0)


def test_the_tape_of_a_late_joiner_is_refused_before_any_island_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for island, step in enumerate((0, 24)):
        (folder := tmp_path / f"island-{island}").mkdir()
        lines = [json.dumps({"kind": kind, "turn": 0, "step": step}) for kind in ("start", "end")]
        (folder / "tape.jsonl").write_text("\n".join(lines))
    with pytest.raises(UserError, match=r"island 1 of .* began at step 24.* joined late"):
        main([str(QUICKSTART), *DECOUPLED.split(), "--replay", str(tmp_path)])
    assert not (tmp_path / "outputs").exists()
