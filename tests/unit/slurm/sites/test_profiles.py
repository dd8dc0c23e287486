"""The bundled site profiles are complete, dated and consistent."""

from pathlib import Path

import pytest

from torchtitan_diloco.slurm.sites.profiles import CONFIDENCE, SHIPPED, load_site, site_here
from torchtitan_diloco.util.units import slurm_seconds

DEEP = ("marenostrum", "leonardo", "jupiter", "lumi")
OTHERS = (
    "juwels clariden jeanzay meluxina deucalion karolina snellius isambard frontier perlmutter cloud capella"
)


def test_there_is_a_profile_of_every_system(tmp_path: Path) -> None:
    assert {path.stem for path in SHIPPED.glob("*.toml")} == {*DEEP, *OTHERS.split()}


@pytest.mark.parametrize("name", [path.stem for path in SHIPPED.glob("*.toml")])
def test_every_value_has_a_confidence_and_a_month(name: str) -> None:
    profile = load_site(name)
    said = {key: origin for key, origin in profile.origins.items() if origin.place != "default"}
    assert {"title", "gpu", "gpus_per_node", "network", "container"} <= said.keys()
    assert all(origin.confidence in CONFIDENCE and origin.checked for origin in said.values())
    site = profile.site
    if site.cpus_per_task:
        assert site.cpus_per_task % site.gpus_per_node == 0
    if site.queues and (site.partition or site.qos):
        usual = [q for q in site.queues if q.partition in ("", site.partition) and q.qos == site.qos]
        assert any(slurm_seconds(q.max_time) for q in usual)
    assert (site.network == "proxy") == bool(site.proxy)
    if site.network in ("login", "closed"):
        assert site.offline


@pytest.mark.parametrize(
    "host, name",
    [
        ("alogin2", "marenostrum"),
        ("login07.leonardo.local", "leonardo"),
        ("jpbl-s01-01.jupiter.internal", "jupiter"),
        ("jwlogin08.juwels", "juwels"),
        ("uan03", "lumi"),
        ("my-laptop", None),
    ],
)
def test_a_login_node_is_known_by_its_name(host: str, name: str | None) -> None:
    assert site_here(host) == name
