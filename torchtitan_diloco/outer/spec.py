"""The parts of the run spec that are not in the run's file, and the wording of a difference between islands.

``amendments.differing_values`` makes the comparison. A key that does not apply to a run is absent.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from statistics import median
from typing import Any, NotRequired, TypedDict

from torchtitan_diloco.outer.buffers import AVERAGED_BUFFERS
from torchtitan_diloco.outer.samples import assignment

MANIFEST = "data.manifest"
"""The digests of the sources."""
CORPUS_FACTS = "data.corpora"
"""The `CorpusFacts` by digest. They are not compared, but explain or excuse a difference of the digests."""
OPTIONAL = "optional"
"""The fact that a source has no weight of its own, so that other islands may lack it until the run gives it one."""
RUN_NAME = "name"
"""The fact that has a source's name in leases and amended weights."""
FINGERPRINT = "model.fingerprint"
"""A digest of the names and shapes of the exchanged tensors, and of their places in the fragments."""
FROZEN = "model.frozen_checksum"
"""A checksum of the frozen parameters that are not exchanged."""
HASH_ROUTING = "model.hash_routing"
"""A checksum of DeepSeek V4's routing tables."""
UNFUSED_RDA = "replay.unfused_rda"
"""True in the replay of a tape whose RDA decoded each delta first, which rounds differently."""
TITAN_SERIES = "torchtitan.series"
"""With the method "sync", because the versions lay out their gradients differently."""
IDENTITY = "model.identity"
"""The model's ``Identity``."""
CHAT_ENCODING = "training.chat_encoding"
"""Compared between islands that both read conversations."""
HELD_OUT_FROM = "data.held_out_from"
"""Compared in a run that holds out samples of its sources."""
MODEL_OUTPUTS = "model.outputs"
"""The ``ModelOutputs`` of a model of the user's, whose code may differ between islands."""

_HINTS = {
    FINGERPRINT: "the model's parameters or its fragments differ",
    FROZEN: "start all islands from the same weights, or set island.exchange_frozen on all",
    HASH_ROUTING: "give all islands the same checkpoint.initial_load_path",
    AVERAGED_BUFFERS: 'None means island.buffers = "outer_step", or a model without float buffers',
    UNFUSED_RDA: "replay the same tape on all islands",
    TITAN_SERIES: "install the same TorchTitan on all islands",
}

_NO_CAUSES = ("path", RUN_NAME, OPTIONAL)
"""The facts that do not explain why two digests differ."""

NOISE_FACTOR = 4.0
"""Two islands may differ by this multiple of what bfloat16 changes on either of them."""
MIN_TOLERANCE = 0.01
"""In nats. Kernels may differ by that much even where bfloat16 changes nothing."""

Identity = Mapping[str, Any]
"""What the weights mean: the resolved architecture and the tokenizer, as names with JSON values."""
CorpusFacts = Mapping[str, Any]
"""A source's "path", and what decides its digest, by the names that the user knows."""


def identity_settings(identity: Identity) -> dict[str, Identity]:
    return {IDENTITY: dict(identity)} if identity else {}


def identity_in(settings: Mapping[str, Any]) -> Identity:
    """Return the identity among an island's or a run's settings; empty if they have none."""
    return settings.get(IDENTITY) or {}


def identity_differences(one: Identity, other: Identity) -> list[str]:
    """List the names whose values differ. A name that only one side knows is no difference."""
    return sorted(name for name in one.keys() & other.keys() if one[name] != other[name])


class ModelOutputs(TypedDict):
    """What a model computes from fixed weights and tokens; see ``titan.model.outputs.measure``."""

    inputs: str
    """A digest of all that determines the weights and the tokens. Outputs of other inputs are not compared."""
    losses: list[float]
    """Each token's cross-entropy, in nats."""
    noise: float
    """The `loss_distance` between two passes of this island, with another precision and other random numbers."""
    code: NotRequired[str]
    """Of a model that runs only in the trainer, a digest of its source code. It counts if an island has no losses."""


def loss_distance(one: list[float], other: list[float]) -> float:
    """Return the median difference. A mean would count the few tokens that rounding sends to another expert."""
    return median(abs(a - b) for a, b in zip(one, other, strict=True))


def loss_tolerance(one: ModelOutputs, other: ModelOutputs) -> float:
    return max(MIN_TOLERANCE, NOISE_FACTOR * one["noise"], NOISE_FACTOR * other["noise"])


def are_comparable(one: ModelOutputs | None, other: ModelOutputs | None) -> bool:
    """Return whether both outputs are known, and belong to the same weights and tokens."""
    if not (one and other):
        return False
    return one["inputs"] == other["inputs"] and len(one["losses"]) == len(other["losses"]) > 0


def is_other_function(one: ModelOutputs | None, other: ModelOutputs | None) -> bool:
    """Return whether two islands' outputs differ by more than rounding explains. Unknown outputs are no difference."""
    if one and other and not (one["losses"] and other["losses"]):
        return "code" in one and "code" in other and one["code"] != other["code"]
    if not (one and other and are_comparable(one, other)):
        return False
    return loss_distance(one["losses"], other["losses"]) > loss_tolerance(one, other)


def describe_differences(values: Mapping[str, tuple[Any, Any]], there: str = "there") -> str:
    """Complete "must agree on ...", given the ``differing_values`` of this island and of the one ``there``."""
    return "; ".join(_describe(key, mine, theirs, there) for key, (mine, theirs) in values.items())


def _describe(key: str, mine: Any, theirs: Any, there: str) -> str:
    if key == assignment.FIRST_SEQUENCE:
        return assignment.describe_same_data(mine, theirs)
    if key == MANIFEST:
        return _describe_other_corpora(mine, theirs, there)
    if key == MODEL_OUTPUTS:
        return _describe_other_function(mine, theirs, there)
    hint = f" ({_HINTS[key]})" if key in _HINTS else ""
    return f"{key}: {mine!r} here, {theirs!r} {there}{hint}"


def unmatched_corpora(
    settings: Mapping[str, Any], other: Mapping[str, Any], weighed: Collection[str]
) -> list[CorpusFacts]:
    """Return the facts of the sources that the ``other`` side lacks, and needs in order to join.

    It does not need optional sources, nor those whose names amendments have ``weighed``, because an island checks the
    amended weights against its sources before each step. A run from before 1.0 has only the digests.
    """
    known = settings.get(CORPUS_FACTS) or {}
    digests = Counter(settings.get(MANIFEST) or ()) - Counter(other.get(MANIFEST) or ())
    unmatched = [known.get(digest) or {"path": f"the corpus {digest[:12]}"} for digest in digests.elements()]
    return [facts for facts in unmatched if not (facts.get(OPTIONAL) or facts.get(RUN_NAME) in weighed)]


def _describe_other_corpora(mine: list[CorpusFacts], theirs: list[CorpusFacts], there: str) -> str:
    by_path = {facts["path"]: facts for facts in theirs}
    if len(mine) == len(theirs) == 1:  # the sites may use different paths
        by_path = {mine[0]["path"]: theirs[0]}
    clauses = []
    for facts in mine:
        if other := by_path.pop(facts["path"], None):
            clauses.append(f"{facts['path']} differs ({_describe_other_facts(facts, other, there)})")
        else:
            clauses.append(f"{facts['path']} is a source only here")
    clauses += [f"{path} is a source only {there}" for path in by_path]
    remedy = "list the same [[data.sources]] on all islands, and prepare them from the same files with the same options"
    return f"{MANIFEST}: {', and '.join(clauses)}; {remedy}"


def _describe_other_facts(mine: CorpusFacts, theirs: CorpusFacts, there: str) -> str:
    names = [name for name in mine if name not in _NO_CAUSES and theirs.get(name, mine[name]) != mine[name]]
    return (
        ", ".join(f"{name}: {mine[name]} here and {theirs[name]} {there}" for name in names)
        or "in its tokens"
    )


def _describe_other_function(mine: ModelOutputs, theirs: ModelOutputs, there: str) -> str:
    remedy = (
        "install the same version of the code of job.base at all sites, see "
        "docs/reference/own-code.md#islands-with-different-code"
    )
    if not are_comparable(mine, theirs):
        return (
            f"{MODEL_OUTPUTS}: the model's modules have other source code here than {there} (the islands cannot "
            f"compare what it computes; {remedy})"
        )
    difference = loss_distance(mine["losses"], theirs["losses"])
    return (
        f"{MODEL_OUTPUTS}: the model's code computes something else here than {there} (with the same weights, a token's "
        f"loss differs by {difference:.3g}, and rounding explains {loss_tolerance(mine, theirs):.3g}; {remedy})"
    )
