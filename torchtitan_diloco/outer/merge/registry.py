"""Register merge rules, select one per tensor, and apply it."""

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace

import torch

from torchtitan_diloco.outer.merge import rules
from torchtitan_diloco.outer.merge.rules import MergeContext, iso_c_fast
from torchtitan_diloco.outer.registry import MERGE, SHIPPED, Registry

RuleFunction = Callable[[Sequence[torch.Tensor], Sequence[float], MergeContext], torch.Tensor]

BUFFERS = "expert_bias"
"""Pattern of the tensors that no optimizer trains. They use the mean unless a ``match`` selects them."""


@dataclass(frozen=True, slots=True)
class MergeRule:
    """A registered rule; see ``register_merge_rule``.

    A rule with ``of_mean`` depends only on the weighted mean. It receives that as its one delta, which spares a decoded copy
    per island.
    """

    function: RuleFunction
    elementwise: bool = False
    needs_fisher: bool = False
    of_mean: bool = False
    thread_safe: bool = True
    name: str = ""


MEAN = MergeRule(rules.mean, elementwise=True, of_mean=True, name="mean")

_RULES: Registry[MergeRule] = Registry(MERGE, "merge rule")
_SPECIAL = (
    MEAN,
    MergeRule(iso_c_fast, of_mean=True, name="iso_c_fast"),
    MergeRule(rules.dare, elementwise=True, name="dare"),
    MergeRule(rules.fisher, needs_fisher=True, name="fisher"),
)
"""Any other name in ``SHIPPED`` stands for the function of that name in ``rules``, with the defaults of ``MergeRule``."""
_RULES.entries = {rule.name: rule for rule in _SPECIAL}
for _name in SHIPPED[MERGE]:
    if _name not in _RULES.entries:
        _RULES.entries[_name] = MergeRule(getattr(rules, _name), name=_name)


def register_merge_rule(
    name: str, *, elementwise: bool = False, needs_fisher: bool = False, thread_safe: bool = False
) -> Callable[[RuleFunction], RuleFunction]:
    """Decorator: make ``rule(deltas, weights, context)`` selectable as ``[semi_sync.merge] method = "<name>"``.

    Args:
        elementwise: Each result entry depends only on the same entry of the deltas, so fragments may split the tensor.
        needs_fisher: Islands send Adam's second moment in every slot, to fill ``context.fisher``.
        thread_safe: Several threads may call the rule at once, so that tensors are merged in parallel.
    """

    def register(function: RuleFunction) -> RuleFunction:
        _RULES.register(
            name, MergeRule(function, elementwise, needs_fisher, thread_safe=thread_safe, name=name)
        )
        return function

    return register


def merge_rule(name: str) -> MergeRule:
    """Look up a rule. Raises ValueError for an unknown name."""
    return _RULES.find(name)


def select_rules(
    default: str, groups: Sequence[tuple[str, str]], names: Iterable[str]
) -> dict[str, MergeRule]:
    """Map tensor names to rules. ``groups`` are (regular expression, rule name) pairs; the first match wins.

    Raises ValueError for an unknown rule, or a pattern that is invalid or selects no tensor.
    """
    fallback, names = merge_rule(default), sorted(set(names))
    selected = select_groups([pattern for pattern, _ in groups], names)
    methods = [merge_rule(method) for _, method in groups]
    defaults = {name: MEAN if re.search(BUFFERS, name) else fallback for name in names}
    return defaults | {name: methods[i] for name, i in selected.items()}


def select_groups(patterns: Sequence[str], names: Iterable[str]) -> dict[str, int]:
    """Map each name that a pattern matches to the index of the first such pattern.

    Raises ValueError for a pattern that is invalid or selects no tensor.
    """
    remaining = sorted(set(names))
    selected: dict[str, int] = {}
    for i, pattern in enumerate(patterns):
        setting = f'semi_sync.merge.rules[{i}].match: "{pattern}"'
        try:
            matched = [name for name in remaining if re.search(pattern, name)]
        except re.error as error:
            raise ValueError(f"{setting} is not a regular expression: {error}") from None
        if not matched:
            examples = {re.sub(r"\.\d+\.", ".", name): name for name in reversed(remaining)}
            raise ValueError(
                f"{setting} matches no parameter{' that is not covered by an earlier rule' if i else ''}; remove it, "
                f"or match names such as: {', '.join(sorted(examples.values())) or '(none left)'}"
            )
        selected |= dict.fromkeys(matched, i)
        remaining = [name for name in remaining if name not in selected]
    return selected


def merge_tensor(
    rule: MergeRule, deltas: Sequence[torch.Tensor], weights: Sequence[float], context: MergeContext
) -> torch.Tensor:
    """Apply a rule to a tensor of any shape. Islands with zero weight are left out; experts are merged one by one."""
    shape = deltas[0].shape
    if len(shape) > 2:
        merged = torch.empty_like(deltas[0])
        for i in range(shape[0]):
            seed = (context.seed * 1_000_003 + i) % (1 << 63)
            expert = replace(context, seed=seed, fisher=[estimate[i] for estimate in context.fisher])
            merged[i] = merge_tensor(rule, [delta[i] for delta in deltas], weights, expert)
        return merged
    counted = [i for i, weight in enumerate(weights) if weight > 0]
    if context.fisher:
        context = replace(context, fisher=[context.fisher[i] for i in counted])
    merged = rule.function([deltas[i] for i in counted], [weights[i] for i in counted], context)
    if merged.shape != shape:
        raise ValueError(
            f"a merge rule returned shape {tuple(merged.shape)} for deltas of shape {tuple(shape)}"
        )
    return merged
