"""Values for every key of the schema: one other than the default, and Hypothesis strategies for any."""

from typing import Any

from hypothesis import strategies as st

from torchtitan_diloco.config.defaults import AUTO_KEYS
from torchtitan_diloco.config.schema.diloco import MirrorConfig, StageTable
from torchtitan_diloco.config.schema.fields import Kind, get, keys, kinds, put
from torchtitan_diloco.config.schema.run import DataSource, IslandTable, RunConfig
from torchtitan_diloco.config.schema.semi_sync import MergeGroup
from torchtitan_diloco.config.schema.titan import Count, ParamGroup
from torchtitan_diloco.outer.registry import SHIPPED

TEXT = st.text(st.characters(exclude_categories=["Cs"]), max_size=12)


def values(kind: Kind) -> st.SearchStrategy[Any]:
    """Return a strategy for any value of a key's type, including None if the key is optional."""
    simple: dict[str, st.SearchStrategy[Any]] = {
        "bool": st.booleans(),
        "int": st.integers(1, 9) | st.integers(-(1 << 63), (1 << 63) - 1),
        "float": st.floats(0, 0.9) | st.floats(allow_nan=False, allow_infinity=False),
        "str": TEXT,
        "numbers": st.dictionaries(st.sampled_from(["web", "code"]), st.floats(0, 9)),
    }
    if kind.base == "choice":
        found: st.SearchStrategy[Any] = st.sampled_from(kind.choices)
    elif kind.base == "list":
        assert kind.item is not None
        # An empty optional list counts as absent.
        found = st.lists(values(kind.item), min_size=int(kind.optional), max_size=3)
    elif kind.base == "table":
        assert kind.table is not None
        found = st.builds(kind.table, **{name: values(k) for name, k in kinds(kind.table).items()})
    else:
        found = simple[kind.base]
    return st.none() | found if kind.optional else found


NAMES = {"job.base", "model.hf_config", "model.name", "model.flavor", *SHIPPED}
"""Keys whose value must be known to TorchTitan or a registry."""


@st.composite
def configs(draw: st.DrawFn) -> RunConfig:
    """A configuration with any number of keys set to anything their type allows."""
    config = RunConfig()
    for key in draw(
        st.lists(st.sampled_from(sorted(set(keys()) - NAMES - {"islands"})), unique=True, max_size=12)
    ):
        put(config, key, draw(values(keys()[key])))
    return config


toml_values = st.recursive(
    st.booleans() | st.integers(-5, 1 << 70) | st.floats() | TEXT | st.dates() | st.times() | st.datetimes(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXT, inner, max_size=3),
    max_leaves=6,
)
"""Anything a TOML file can hold."""


def changed(key: str) -> Any:
    """A value other than the default that the key's type allows."""
    kind, default = keys()[key], get(RunConfig(), key)
    if kind.base == "list":
        assert kind.item is not None
        if key == "islands":
            return [IslandTable(id=0, name="n", site="s", nodes=2, ranks=4, settings={"training.gc_freq": 9})]
        if kind.item.table is StageTable:
            return [StageTable(at_tokens=Count(9), weights={"p": 2.0}, lr_scale=0.5, sync_every=4)]
        if kind.item.table is MirrorConfig:
            return [MirrorConfig(remote="host:/spool", dir="d", every_s=1.5)]
        if kind.item.table is ParamGroup:
            return [ParamGroup(pattern="m", weight_decay=0.5)]
        if kind.item.table is MergeGroup:
            return [MergeGroup(match="m", method="rda")]
        if kind.item.base == "choice":
            return [kind.item.choices[-1]]
        return {"table": [DataSource(path="p", weight=2.0, prepare_from="q")], "list": [["m"]]}.get(
            kind.item.base, ["m", "n"]
        )
    if kind.base == "choice":
        same = (default, "auto") if key in AUTO_KEYS else (default,)
        return next((c for c in kind.choices if c not in same), kind.choices[0])
    if kind.base == "numbers":
        return {"p": 2.0}
    if kind.base == "bool":
        return not default
    if key in SHIPPED:
        return next((name for name in SHIPPED[key] if name != default), f"{default}x")
    if key == "semi_sync.codec.error_decay":  # its default is its maximum
        return 0.95
    return f"{default}x" if kind.base == "str" else (default or 0) + (4 if kind.base == "int" else 0.25)
