"""A replay repeats the guard's decisions, by the rules of the release that recorded the tape."""

import json
import math
from contextlib import ExitStack, closing

import pytest
import torch

from harness.events import events
from harness.hub_islands import together
from harness.threaded_run import serving
from tests.helpers.decoupled import config_of
from tests.integration.hub.test_decoupled import Island, finish, train
from torchtitan_diloco.outer.history.amendments import LR_SCALE
from torchtitan_diloco.semi_sync.methods.decoupled import gateway
from torchtitan_diloco.store.amendment_requests import ask
from torchtitan_diloco.store.tape import read_script, read_tape


class FailsOnce:
    """The losses of an island whose first comparison finds a loss that is not finite."""

    def __init__(self):
        self.toy = None
        self._taken = 0
        self._answers = iter([math.inf])

    def take(self):
        steps = self.toy.trained - self._taken
        self._taken += steps
        return [(3.0, 1.0)] * steps

    def compare(self, steps):
        return [next(self._answers, 3.0)] * steps, [3.0] * steps


def final_model(folder, replay=""):
    """In the recording, island 1 ends its first step when island 0 has made 30."""
    config = config_of(2, {"replay": replay})
    losses = FailsOnce()
    with ExitStack() as stack:
        hub = stack.enter_context(
            serving(None, log_size=1000, script=read_script(replay) if replay else None)
        )
        islands = [
            stack.enter_context(closing(Island(config, 80, i, hub.url, folder, losses=own)))
            for i, own in enumerate([None, losses])
        ]
        losses.toy = islands[1].toy
        together([island.join for island in islands])
        if not replay:
            train(islands[:1], lambda: islands[0].step >= 30)
        return finish(islands)


@pytest.mark.parametrize("is_older", [False, True])
def test_a_replay_repeats_a_long_first_step_and_a_probation(tmp_path, monkeypatch, is_older):
    first = tmp_path / "first"
    plan = gateway.Plan
    with monkeypatch.context() as patch:
        if is_older:
            patch.setattr(gateway, "Plan", lambda **fields: plan(**fields | {"guard_slots": False}))
        recorded = final_model(first)
    assert len(events(first / "island-1", "outlier")) == 1
    for tape in first.glob("island-*/tape.jsonl") if is_older else ():
        start, *lines = tape.read_text().splitlines()
        fields = json.loads(start)
        del fields["guard_slots"]
        tape.write_text("\n".join([json.dumps(fields), *lines, ""]))
    assert torch.equal(final_model(tmp_path / "again", str(first)), recorded)


def test_a_replay_takes_a_correction_in_the_recorded_turns(tmp_path):
    def corrections(run):
        return [(each["turn"], each["lr_scale"]) for each in read_tape(run, 1) if each["kind"] == "correct"]

    first, again = tmp_path / "first", tmp_path / "again"
    (first / "island-1").mkdir(parents=True)
    ask(first / "island-1", "1", {LR_SCALE: 0.5})
    recorded = final_model(first)
    assert torch.equal(final_model(again, str(first)), recorded)
    assert corrections(again) == corrections(first) != []
