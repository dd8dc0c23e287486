"""A branch that changes nothing goes on as its run does, with two real islands and ten fragments."""

from contextlib import chdir
from itertools import groupby

import numpy as np
import pytest

from harness.real_run import local_run
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.data.auditing.audit import audit_run

pytestmark = pytest.mark.timeout(900)

BUDGET = 20480
STEPS = 160
MAIN = f"""
model = {{ name = "llama3", n_layers = 1, dim = 16, n_heads = 2, n_kv_heads = 2, ffn_dim = 32 }}
training = {{ local_batch_size = 4, seq_len = 16, steps = {STEPS}, tokens = {BUDGET}, mixed_precision_param = "float32" }}
optimizer.lr = 1e-3
lr_scheduler = {{ warmup_steps = 5, decay_ratio = 0.8 }}
loss.num_chunks = 1
metrics.log_freq = 1
validation.enable = false
milestones.tokens = 10240
checkpoint.interval = 1000
semi_sync = {{ num_islands = 2, sync_every = 10, fragments = 10, overlap = 4 }}
stages = [
  {{ at_tokens = 2560, weights = {{ web = 3 }}, lr_scale = 0.5 }},
  {{ at_tokens = 14080, weights = {{ math = 3 }}, lr_scale = 0.25 }},
]
data.max_epochs = 4
data.sources = [
  {{ path = "web", prepare_from = "web.txt", weight = 1 }},
  {{ path = "math", prepare_from = "math.txt", weight = 1 }},
]
"""


def train(folder, name):
    with local_run(folder, folder / f"{name}.toml", name=name) as run:
        assert run.end(400) == 0, run.errors
    return run


def mixtures(run):
    """Return the successive shares of one source."""
    weights = [event["weights"] for event in run.events(0, "mixture")]
    return [share for share, _ in groupby(each["math"] / sum(each.values()) for each in weights)]


def rates(run, tokens):
    """Return the learning rate at each of these numbers of merged tokens."""
    inner = run.events(0, "inner")
    slots = [event for event in run.events(0, "round") if event["committed"]]
    steps = np.interp(tokens, [event["total_tokens"] for event in slots], [event["step"] for event in slots])
    return np.interp(steps, [event["step"] for event in inner], [event["lr"] for event in inner])


@pytest.mark.parametrize("transport", ["hub", "gloo"])
def test_it_has_the_runs_rates_and_mixtures_and_loses_no_tokens(transport, tmp_path):
    for name, text in (("web", "And the king had {} sons."), ("math", "The sum is {}, and no more.")):
        (tmp_path / f"{name}.txt").write_text("\n\n".join(map(text.format, range(3000))))
    (tmp_path / "main.toml").write_text(f'{MAIN}transport.kind = "{transport}"')
    run = train(tmp_path, "main")
    with chdir(tmp_path):
        assert dispatch(["branch", "main.toml", "--at", "10240", "-o", "same.toml"]) == 0
    branch = train(tmp_path, "same")

    assert mixtures(branch) == mixtures(run)[1:] == pytest.approx([0.25, 0.5])
    # The islands' timing decides where in the next two sync intervals a stage begins, and moves a rate by a few steps.
    tokens = [11500, 12500, 13500, 17500, 18500, 19500]
    decay_per_step = 0.5e-3 / (0.8 * STEPS)
    assert rates(branch, tokens) == pytest.approx(rates(run, tokens), abs=5 * decay_per_step)
    for island in (0, 1):
        lost = branch.events(island, "account")[-1]["counts"]["lost"]
        assert lost.keys() <= {"run_ended"}  # as in any run, the last steps may follow a fragment's last slot
    assert audit_run([branch.path]).problems == []
