"""The quality study's harness trains what the product trains, and the docs quote its results."""

import json
import math

import numpy as np
import pytest
import torch

from benchmarks import rounding
from benchmarks.quality_study import report, rules
from benchmarks.quality_study.__main__ import BASE, TUNED, parse, run
from benchmarks.quality_study.arms import DECOUPLED, GOSSIP, study_arms
from benchmarks.quality_study.inner_loop import InnerLoop
from benchmarks.quality_study.training import train
from benchmarks.quality_study.workload import Characters, Size
from harness.character_model import Replicas, initial_weights
from harness.character_text import KJV, VOCABULARY, Domain, batches
from harness.settings import section
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.muon import Muon, split_group

MEAN = section("semi_sync", {"num_islands": 8, "outer.lr": 0.7, "outer.momentum": 0.8}) | {
    "optimizer.lr": 0.01
}
METHODS = {arm.name: arm.at(arm.start) for arm in rules.ARMS} | {
    "alone": {"semi_sync.num_islands": 8, "semi_sync.method": "none", "optimizer.lr": 0.01},
    "mean": MEAN,
    "decoupled": MEAN | DECOUPLED,
    "gossip": MEAN | section("semi_sync", GOSSIP),
}
SHORT = Characters(Size(batch=8, steps=16, sync_every=4), (KJV,))
LLAMA = """
model = {{ name = "llama3", hf_assets_path = "bundled:bpe2048", n_layers = 2, dim = 32, n_heads = 2, ffn_dim = 48 }}
data = {{ held_out = 0.001, sources = [{{ path = "{corpus}", prepare_from = "bundled:kjv" }}] }}
training = {{ local_batch_size = 2, seq_len = 32, steps = 80, mixed_precision_param = "float32" }}
optimizer.lr = 4e-3
lr_scheduler.warmup_steps = 8
semi_sync = {{ num_islands = 2, sync_every = 10 }}
"""
ROWS = np.random.default_rng(0).integers(0, 8, (80, 17), dtype=np.uint8)
DOMAIN = Domain(ROWS[:64], ROWS[64:])


def test_batched_replicas_get_the_gradients_of_separate_models():
    weights = [initial_weights(32, 2, 16, seed) for seed in (0, 1)]
    together, tokens = Replicas(weights[0], 2), batches([DOMAIN], 2, 4, seed=0)
    together.modules[1].load_state_dict(weights[1])
    together.backward(tokens)
    for m, module in enumerate(together.modules):
        alone = Replicas(weights[m], 1)
        alone.backward(tokens[m : m + 1])
        torch.testing.assert_close([p.grad for p in module.parameters()], [g[0] for g in alone.grads])


def test_no_sample_is_repeated():
    assert len(batches([DOMAIN], 16, 4, seed=0).flatten(0, 1).unique(dim=0)) == 64
    with pytest.raises(UserError, match="would repeat text"):
        batches([DOMAIN], 17, 4, seed=0)


def test_arms_are_ranked_only_if_their_ranges_separate():
    ranks = [report.order(losses, [3, 4]) for losses in ([1, 2], [1, 3], [4, 9], [5, 6], [1])]
    assert ranks == ["better", "unresolved", "unresolved", "worse", "unresolved"]


def test_the_docs_hold_the_tables_of_the_committed_results():
    page = (report.RESULTS.parents[1] / "docs" / "measurements.md").read_text()
    assert [table for table in report.tables() if table not in page] == []


@pytest.mark.ci
def test_the_rounding_benchmark_replays_the_deltas_of_a_run(monkeypatch, capsys):
    monkeypatch.setattr(rounding, "Characters", lambda: Characters(Size(batch=8, steps=40), (KJV,)))
    rounding.main(["--seeds", "0"])
    rows = [line.rsplit(maxsplit=4) for line in capsys.readouterr().out.splitlines()[1:]]
    errors = {name: float(of_round.rstrip("%")) for name, _, _, of_round, _ in rows}
    assert 0 == errors["fp32"] < errors["int4"] < errors["fp4"]


def test_the_tuned_settings_name_every_arm():
    arms = study_arms(load_config(BASE).config)
    assert list(json.loads(TUNED.read_text())["arms"]) == [arm.name for arm in arms]


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_every_method_learns_reproducibly_and_merges_its_tokens(method):
    first, second = (train(SHORT, METHODS[method], seed=1) for _ in range(2))
    assert first == second and first.loss < 0.9 * math.log(VOCABULARY)
    assert first.tokens == 16 * 16 * (1 if method == "alone" else 8)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["none", "diloco", "decoupled", "gossip"])
def test_a_run_that_diverges_has_the_worst_loss(method):
    settings = {"semi_sync.method": method, "semi_sync.num_islands": 2, "optimizer.lr": 1e30}
    if method == "gossip":
        settings["semi_sync.gossip.js_probe_every"] = 0
    assert train(SHORT, settings, seed=1).loss == math.inf


@pytest.fixture(scope="module")
def llama_file(tmp_path_factory):
    folder = tmp_path_factory.mktemp("llama")
    (folder / "base.toml").write_text(LLAMA.format(corpus=folder / "corpus"))
    return folder / "base.toml"


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["AdamW", "Muon"])
def test_batched_steps_equal_those_of_torchtitans_model(llama_file, optimizer):
    from benchmarks.quality_study.llama import Llama, titan_model
    from torchtitan_diloco.titan.version import V04

    if V04:
        pytest.skip("the reference calls TorchTitan 0.3's model")
    workload = Llama(llama_file)
    config = workload.config({"optimizer.name": optimizer})
    data = workload.batches(config, 1).unflatten(1, (2, -1))
    assert (data[:3, 1, :, 1, 1:] == 0).any(), "a sequence must hold several documents"
    loop = InnerLoop(config, workload.replicas(config, 2, seed=1), data, lambda step: 1.0)
    model = titan_model(config, seed=1)
    named = dict(model.named_parameters())
    group = {"params": [*named.values()], "param_names": [*named], "lr": 4e-3, "weight_decay": 0.1}
    group["betas"] = (0.9, 0.95)
    groups = (
        split_group(group, {n: p.ndim for n, p in named.items()}) if optimizer == "Muon" else {"AdamW": group}
    )
    optimizers = [{"Muon": Muon, "AdamW": torch.optim.AdamW}[name]([each]) for name, each in groups.items()]
    before = {name: parameter.detach().clone() for name, parameter in named.items()}
    for step in (1, 2, 3):
        loop.step(step)
        inputs, positions, labels = data[step - 1, 1].unbind(1)
        logits = model(
            inputs, positions=positions, attention_masks=model.get_attention_masks(positions=positions)
        )
        model.zero_grad()
        torch.nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten()).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        for each in optimizers:
            each.step()
    for name, parameter in named.items():
        error = (loop.model.stacked[name][1] - parameter).norm() / (parameter - before[name]).norm()
        assert error < (0.05 if optimizer == "Muon" else 1e-3), name  # Muon iterates in bfloat16


@pytest.mark.slow
def test_tuning_writes_the_settings_of_every_arm(llama_file, tmp_path, capsys):
    results, tuned = tmp_path / "search.json", tmp_path / "tuned.json"
    flags = ["tune", "--config", llama_file, "--results", results, "--tuned", tuned, "--steps", "30"]
    flags = [*map(str, flags), "--trials", "1", "--max-trials", "1", "--full-trials", "0"]
    run(parse([*flags, "--arms", "dp_*", "--processes", "2"]))
    assert not tuned.exists()
    run(parse(flags))
    assert capsys.readouterr().out.count("dp_muon, trial 1") == 1
    for name, row in json.loads(results.read_text())["arms"].items():
        assert row["tokens"] == 30 * 64 * (1 if name == "one_island" else 2)
        assert row["trials"][0]["loss"] < math.log(2048)
    written = json.loads(tuned.read_text())
    assert (
        written["trials"] == 1
        and written["arms"]["rda_hybrid"]["semi_sync.merge.rules"][0]["lr_factor"] == 1.4
    )


@pytest.mark.parametrize("method", ["mean", "decoupled", "gossip"])
def test_a_run_with_a_rejected_delta_counts_as_diverged(method, monkeypatch):
    inner_step = InnerLoop.step

    def step(loop, number):
        inner_step(loop, number)
        if number == 20:
            loop.model.stacked["lm_head"].detach()[1] *= 1e4

    monkeypatch.setattr(InnerLoop, "step", step)
    workload = Characters(Size(dim=16, batch=4, steps=24, sync_every=2), (KJV,))
    result = train(workload, METHODS[method] | {"semi_sync.num_islands": 4}, 0)
    assert result.loss == math.inf and result.reason
