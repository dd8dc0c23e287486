"""A hub keeps the defaults that its run began with, and hands them to an island that has others."""

import copy
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import httpx
import pytest

from harness.hub_islands import RUN
from harness.threaded_run import serving
from tests.helpers.lone_island import island_at
from tests.helpers.timeouts import HANG_S, until
from torchtitan_diloco.config.run_defaults import DefaultsSource, RunDefaults
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.semi_sync import CodecConfig
from torchtitan_diloco.errors import OtherDefaults
from torchtitan_diloco.exchange.hub_client.spool import SpoolTransport
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_commands import fetch_terms
from torchtitan_diloco.net.hub_protocol import Problem
from torchtitan_diloco.store.hub_state import stored_terms

OF_RUN = RunDefaults({"semi_sync.codec.wire": "fp32"})
OF_RELEASE = RunDefaults({"semi_sync.codec.wire": "int8"})
NEW_SITE = {"defaults": OF_RELEASE, "codec": CodecConfig(wire="int8")}
KINDS = ["hub", pytest.param("spool", marks=pytest.mark.ci)]


@contextmanager
def hub_and_place(folder: Path, kind: str) -> Iterator[tuple[HubServer, str | Path]]:
    with (
        mock.patch.object(SpoolTransport, "notes_s", 0.2),
        serving(folder / "hub", spools=[folder / "spool"]) as hub,
    ):
        yield hub, hub.url if kind == "hub" else folder / "spool"


@pytest.mark.parametrize("kind", KINDS)
def test_a_new_site_gets_the_defaults_and_joins_as_the_same_incarnation(kind: str, tmp_path: Path) -> None:
    with serving(tmp_path / "hub") as hub, island_at(hub.url, defaults=OF_RUN) as first:
        first.join()
        first.run(2)
    with hub_and_place(tmp_path, kind) as (hub, place):
        with island_at(place, incarnation="b", **NEW_SITE) as site, pytest.raises(OtherDefaults) as raised:
            site.join()
        defaults = copy.deepcopy(raised.value).defaults  # by the protocol that takes it to the other ranks
        assert defaults == OF_RUN.as_begun()
        with island_at(place, incarnation="b", defaults=defaults) as site:
            site.join()
            site.run(3)
    assert site.statuses == [(2, "committed")]


@pytest.mark.ci
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("source", [DefaultsSource.ORIGIN, DefaultsSource.RUN])
def test_a_waiting_island_yields_to_a_later_one_with_a_higher_source(
    source: DefaultsSource, kind: str, tmp_path: Path
) -> None:
    higher = RunDefaults(OF_RUN.values, source)
    with (
        hub_and_place(tmp_path, kind) as (hub, place),
        ThreadPoolExecutor() as threads,
        island_at(place, 0, 2, **NEW_SITE) as early,
        island_at(hub.url, 1, 2, defaults=higher) as late,
    ):
        refused = threads.submit(early.join)
        until(lambda: httpx.get(f"{hub.url}/status", trust_env=False).json()["islands"])
        admitted = threads.submit(late.join)
        error = refused.exception(HANG_S)
        assert isinstance(error, OtherDefaults) and error.defaults == higher
        with island_at(place, 0, 2, defaults=error.defaults) as again:
            again.join()
            assert admitted.result(HANG_S).present == (0, 1)
    assert stored_terms(tmp_path / "hub")["defaults"] == OF_RUN.values


def test_a_longer_run_keeps_its_defaults_and_serves_them(tmp_path: Path) -> None:
    with serving(tmp_path) as hub:
        with island_at(hub.url, steps=8, defaults=OF_RUN) as island:
            island.join()
            island.run(2)
        with island_at(hub.url, steps=16, incarnation="b", defaults=OF_RELEASE.as_begun()) as island:
            island.join()
        config = RunConfig()
        config.job.name = RUN
        config.transport.urls = [hub.url]
        terms = fetch_terms(config)["terms"]
    assert terms["settings"]["training.steps"] == 16
    assert terms["defaults"] == stored_terms(tmp_path)["defaults"] == OF_RUN.values


def test_a_link_that_passes_on_only_kind_and_reason_gets_the_defaults_too() -> None:
    def plain(problem: Problem) -> RequestError:
        return RequestError(problem.kind, problem.error)

    with serving(None) as hub:
        with island_at(hub.url, defaults=OF_RUN) as first:
            first.join()
        with (
            mock.patch.object(Problem, "as_error", plain),
            island_at(hub.url, incarnation="b", **NEW_SITE) as site,
            pytest.raises(OtherDefaults) as raised,
        ):
            site.join()
    assert raised.value.defaults == OF_RUN.as_begun()
