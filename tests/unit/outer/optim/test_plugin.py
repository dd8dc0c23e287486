"""Plug-in outer optimizers: their steps, their state, and their bits on other machines."""

import os
import subprocess
import sys
from dataclasses import replace

import pytest
import torch

from tests.helpers.plugins import FILES, scratch_packages
from torchtitan_diloco.config.schema.semi_sync import OuterConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.outer_factory import build_optimizer
from torchtitan_diloco.outer.fragments import TensorSpec, whole_model
from torchtitan_diloco.outer.merge.weighted_mean import Merged
from torchtitan_diloco.outer.optim.plugin import Reproducible
from torchtitan_diloco.outer.optim.registry import outer_optimizer, register_outer_optimizer
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.outer.registry import OUTER
from torchtitan_diloco.outer.slots import SlotClock
from torchtitan_diloco.outer.state import OuterState

SHAPES = {"layers.0.experts": (2, 5, 3), "layers.0.w": (6, 9), "norm": (7,), "scalar": (), "unused": (0, 3)}
FRAGMENTS = whole_model([TensorSpec(name, shape, torch.float32) for name, shape in SHAPES.items()])


@pytest.fixture(autouse=True)
def install(tmp_path):
    with scratch_packages(tmp_path) as install:
        install(OUTER, "muon", FILES["outer_muon.py"])
        yield install


def normal(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def trained(name, steps=3, lr_factors=None, **settings):
    optimizer = build_optimizer(OuterConfig(name=name, **settings), SlotClock(1, 10))
    optimizer = replace(optimizer, lr_factors=lr_factors or {})
    state = OuterState.found(FRAGMENTS, optimizer, [normal(FRAGMENTS[0].numel, seed=99)])
    for slot in range(steps):
        before = {name: (tensor, tensor.clone()) for name, tensor in state.tensors().items()}
        result = state.outer_step(0, slot)(Merged.of(normal(FRAGMENTS[0].numel, seed=slot)))
        assert all(torch.equal(*pair) for pair in before.values())  # a heal may be reading them
        state.commit(slot, 0, result, [0], 1, {}, {})
    return state


@pytest.mark.parametrize("whole", [False, True])
def test_nesterov_as_a_plugin_has_the_bits_of_the_built_in_one(whole):
    @register_outer_optimizer("nesterov", state=["exp_avg"], whole_tensors=whole)
    def nesterov(weights, delta, state, context):
        state["exp_avg"] = state["exp_avg"] * context.momentum + delta
        weights.sub_(delta.add(state["exp_avg"], alpha=context.momentum), alpha=context.lr)

    settings = {"schedule": "cosine", "lr_factors": {"norm": 0.5}}
    plugin, built_in = (trained(name, **settings).states[0] for name in ("nesterov", "sgd"))
    assert plugin.digest == built_in.digest and torch.equal(plugin.extra["outer_exp_avg"], built_in.momentum)


@pytest.mark.parametrize("whole", [False, True])
def test_a_rule_may_assign_to_data(whole):
    @register_outer_optimizer("heavy_ball", state=["m"], whole_tensors=whole)
    def heavy_ball(weights, delta, state, context):
        state["m"].data = state["m"].data * context.momentum + delta
        weights.data = weights.data - context.lr * state["m"]

    plugin, built_in = trained("heavy_ball").states[0], trained("sgd", nesterov=False).states[0]
    assert plugin.digest == built_in.digest and torch.equal(plugin.extra["outer_m"], built_in.momentum)


@pytest.mark.parametrize("in_place", [False, True])
def test_a_rule_that_only_rebinds_the_weights_is_logged_once(in_place, caplog):
    @register_outer_optimizer(name := f"in_place_{in_place}", whole_tensors=True)
    def step(weights, delta, state, context):
        weights = weights.sub_(delta) if in_place else weights - delta

    trained(name)
    assert caplog.text.count("left weights unchanged") == (not in_place)


def test_a_rule_gets_each_tensor_with_its_name_shape_rate_and_step():
    seen = []

    @register_outer_optimizer("spy", whole_tensors=True)
    def spy(weights, delta, state, context):
        seen.append((context.step, context.name, tuple(delta.shape), context.lr))

    trained("spy", steps=2, lr=1.0, lr_factors={"norm": 0.5})
    shapes = [(name, shape, 0.5 if name == "norm" else 1.0) for name, shape in SHAPES.items() if all(shape)]
    assert seen == [(step, *each) for step in (1, 2) for each in shapes]


def test_the_manuals_muon_orthogonalizes_only_the_layers():
    start, end = (trained("muon", steps, lr=1.0, momentum=0.0).states[0].anchor for steps in (0, 1))
    updates, deltas = (
        {p.name: view for p, view in FRAGMENTS[0].views(flat)} for flat in (start - end, normal(len(end)))
    )
    torch.testing.assert_close(updates["norm"], deltas["norm"])
    for name in ("layers.0.w", "layers.0.experts"):
        assert torch.linalg.cond(updates[name]).max() < 1.8 < torch.linalg.cond(deltas[name]).max()
        torch.testing.assert_close(updates[name].norm(), deltas[name].norm())


def test_the_state_is_restored_but_not_into_another_optimizer():
    source, target = trained("muon"), trained("muon", steps=0)
    target.restore(source.describe(), source.tensors())
    assert target.tensors().keys() == {"anchor.0", "outer_momentum.0"}
    for one, other in (("sgd", source), ("muon", trained("sgd"))):
        with pytest.raises(ValueError, match=r"another outer optimizer"):
            trained(one, steps=0).restore(other.describe(), other.tensors())


@pytest.mark.parametrize(
    ("step", "message"),
    [
        (lambda weights, delta, state, context: state["typo"], r"KeyError.* at .*test_plugin\.py:\d+"),
        (lambda weights, delta, state, context: weights - delta, "returned a value"),
        (lambda weights, delta, state, context: state.update(new=delta), "list every state tensor"),
        (lambda weights, delta, state, context: weights.sub_(delta / delta.norm()), "whole_tensors=True"),
    ],
)
def test_a_rule_with_a_mistake_is_stopped(step, message):
    register_outer_optimizer("wrong")(step)
    with pytest.raises(UserError, match=message):
        trained("wrong")


@pytest.mark.parametrize(
    "expression",
    [
        "torch.cosine_similarity(a, a, dim=0)",
        "torch.nn.functional.normalize(a, dim=0)",
        "torch.einsum('i,i', a, a)",
        "torch.std_mean(a)",
        "a.median()",
        "a.softmax(0)",
        "a.argsort()",
        "(a > 0).count_nonzero()",
    ],
)
def test_an_elementwise_rule_cannot_mix_the_values_of_a_slice(expression):
    names = {"torch": torch, "a": normal(7)}
    with Reproducible(expression, False):
        eval("a.exp().tanh_().erf().numpy(), torch.max(a, a), a.new_tensor(1)", names)
        with pytest.raises(UserError, match="whole_tensors=True"):
            eval(expression, names)


@pytest.mark.parametrize(
    "settings",
    [{"options": {"ns_steps": 0}}, {"options": {"ns_steps": "5"}}, {"options": {"x": 1}}, {"adaptive": True}],
)
def test_a_hub_checks_the_settings_too(settings):
    with pytest.raises(ValueError, match=r"semi_sync\.outer\."):
        trained("muon", **settings)


@pytest.mark.parametrize(
    "settings", [{}, {"momentum": 0.0}, {"momentum": 0.0, "adaptive": True}, {"name": "adamw"}]
)
def test_the_registry_knows_the_state_of_the_built_in_optimizers(settings):
    config = OuterConfig(**settings)
    assert outer_optimizer(config.name).state(config) == build_optimizer(config, SlotClock(1, 1)).state_names


def test_every_step_of_sgd_applies_its_scale():
    optimizer, anchor = OuterSGD(1.0, scale=0.5), torch.zeros(2)
    deltas = [torch.ones(2) for _ in range(3)]
    optimizer.step(anchor, deltas[0], None, None, torch.empty(2))
    optimizer.update(anchor, deltas[1], {}, {}, torch.empty(2), 1)
    optimizer.measured_update(anchor, deltas[2], {}, {}, 1)
    assert [delta.tolist() for delta in deltas] == [[-0.5, -0.5]] * 3


EXPRESSIONS = """a @ b.T; a[0] @ b.T; a @ b[0]; a[0].dot(b[0]); torch.bmm(a[None], b.T[None]); (a * 1e-30) @ b.T * 1e30
torch.addmm(a @ a.T, a, b.T, beta=2, alpha=3); (a * 0) @ b.T; a.sum(); a.sum(0); a.sum(dim=(0, -1), keepdim=True)
(a > 0).sum(1); a.mean(-1, keepdim=True); a[0, 0].sum(); a[:0].sum(0); a.norm(); torch.norm(a, dim=0)
torch.linalg.norm(a); torch.linalg.vector_norm(a, dim=1); torch.linalg.matrix_norm(a[None]); a.abs().sqrt()
a.abs().rsqrt_(); a[0, 0].abs().sqrt(); a**2; a.abs() ** -0.5; a.pow(3); a.square(); a.lerp(b, 0.3); 2 / a - (1 - b)
a.clone().add_(b, alpha=0.3); torch.sub(a, b, alpha=0.3, out=torch.empty_like(a)); a.addcmul(a, b, value=0.3)
a.clone().addcdiv_(a, b, value=0.3); torch.max(a, b).sign(); a.bfloat16().float().clamp(min=0)"""
EXPRESSIONS = [each.strip() for each in EXPRESSIONS.replace("\n", ";").split(";")]


@pytest.mark.parametrize("expression", EXPRESSIONS)
def test_a_replaced_operation_gives_pytorchs_result(expression, caplog):
    names = {"torch": torch, "a": normal(5, 37), "b": normal(5, 37, seed=1)}
    with Reproducible(expression, True):
        result = eval(expression, names)
    torch.testing.assert_close(result, eval(expression, names), rtol=1e-5, atol=2e-5)
    assert not caplog.records and torch.equal(names["a"], normal(5, 37))


@pytest.mark.parametrize(
    "expression", ["torch.linalg.svdvals(a)", "a.exp()", "a.norm(p=1)", "torch.linalg.norm(a, 2)"]
)
def test_any_other_operation_works_and_is_logged_once(expression, caplog):
    names = {"torch": torch, "a": normal(5, 7)}
    with Reproducible(expression, True):
        results = [eval(expression, names) for _ in range(2)]
    torch.testing.assert_close(results[1], eval(expression, names))
    assert len(caplog.records) == 1 and "can differ between CPUs" in caplog.text


BITS = f"""
import contextlib, sys, numpy, torch, muon_plugin
from torchtitan_diloco.outer.digest import digest
from torchtitan_diloco.outer.optim.plugin import Reproducible
torch.set_num_threads(int(sys.argv[1]))
a, b = torch.from_numpy(numpy.random.default_rng(0).random((2, 150, 1001), dtype="float32") - 0.5)
for mode in (Reproducible("", True), contextlib.nullcontext()):
    with mode:
        results = [muon_plugin.orthogonalize(a, 5), *map(eval, {EXPRESSIONS})]
    print(digest(torch.cat([each.flatten() for each in results])))
"""


@pytest.mark.slow  # starts interpreters
def test_the_bits_do_not_depend_on_the_instruction_set_or_the_threads():
    def digests(threads, **variables):
        environment = os.environ | variables | {"PYTHONPATH": os.pathsep.join(sys.path)}
        command = [sys.executable, "-c", BITS, str(threads)]
        return subprocess.run(
            command, env=environment, capture_output=True, text=True, check=True
        ).stdout.split()

    here, there = digests(3), digests(1, ATEN_CPU_CAPABILITY="default", MKL_CBWR="COMPATIBLE")
    assert here[0] == there[0]
    if here[1] == there[1]:
        pytest.skip("PyTorch's own operations give the same bits in both configurations")
