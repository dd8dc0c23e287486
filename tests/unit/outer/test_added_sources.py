"""Sources that a run gains: which copy counts, and which islands may join without them."""

from typing import Any

from torchtitan_diloco.outer.history.amendments import SOURCES, WEIGHTS, Amendment, adopt, differences
from torchtitan_diloco.outer.history.in_effect import settings_in_effect
from torchtitan_diloco.outer.history.sources import AddedSource, exemptions, run_names, source_requests
from torchtitan_diloco.outer.spec import CORPUS_FACTS, MANIFEST, OPTIONAL, RUN_NAME
from torchtitan_diloco.workflows.run.folder import DataIdentity


def math(copy: str) -> dict[str, AddedSource]:
    return {"math": AddedSource(name=copy, sequences=10)}


def amend(agreed: tuple[Amendment, ...], key: str, value: Any) -> tuple[Amendment, ...]:
    return adopt(agreed, {str(len(agreed)): {key: [{}, value]}}, len(agreed))


def island(**is_optional: bool) -> dict[str, Any]:
    facts = {name: {"path": name, RUN_NAME: name, OPTIONAL: flag} for name, flag in is_optional.items()}
    return {MANIFEST: sorted(facts), CORPUS_FACTS: facts}


def test_amend_can_name_another_copy_until_the_source_has_had_weight() -> None:
    agreed = adopt((), source_requests((), math("a")) | source_requests((), math("b")), 0)
    assert run_names(agreed) == {"math": "a"} and not source_requests(agreed, math("b"))
    agreed = amend(amend(agreed, WEIGHTS, {"a": 0, "web": 1}), SOURCES, math("c"))
    assert run_names(agreed) == {"math": "c"}
    agreed = amend(amend(agreed, WEIGHTS, {"c": 1}), SOURCES, math("d"))
    assert run_names(agreed) == {"math": "c"}


def test_a_stage_that_began_before_any_island_had_the_source_gets_its_name_later() -> None:
    agreed = amend((), WEIGHTS, {"web": 1, "math": 3})
    agreed = adopt(agreed, source_requests(agreed, math("a")), 1)
    assert settings_in_effect({}, agreed)[WEIGHTS] == {"web": 1, "a": 3} and "a" in exemptions(agreed)


def test_an_island_may_lack_a_source_that_is_optional_or_has_an_amended_weight() -> None:
    old, weighted = island(web=False), island(web=False, math=False)
    assert differences(old, island(web=False, math=True), ()) == []
    assert differences(old, weighted, ()) == [MANIFEST] == differences(weighted, old, ())
    agreed = amend((), WEIGHTS, {"web": 1, "math": 3})
    assert differences(old, weighted, exemptions(agreed)) == []
    assert differences(old, island(web=False, other=False), exemptions(agreed)) == [MANIFEST]


def test_a_local_run_may_gain_and_lose_only_optional_sources() -> None:
    def is_same(one: DataIdentity, other: DataIdentity) -> bool:
        return one.compared_with(other) == other.compared_with(one)

    first, appended = (
        DataIdentity(manifests=["web"]),
        DataIdentity(manifests=["web", "math"], optional=["math"]),
    )
    assert is_same(first, appended) and is_same(appended, DataIdentity(manifests=["web", "math"]))
    assert not is_same(first, DataIdentity(manifests=["web", "math"]))
