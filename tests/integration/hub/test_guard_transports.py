"""A rejection reaches its island over HTTP, through workers and through a spool."""

import pytest

from harness.events import events
from harness.spool_mirror import Mirror
from harness.threaded_run import serving
from tests.helpers.decoupled import config_of
from tests.integration.hub.test_decoupled import ENDLESS, finish, start, train  # noqa: F401 - a fixture
from torchtitan_diloco.hub.workers.process import PoolConfig


@pytest.mark.parametrize("method", ["diloco", "decoupled"])
@pytest.mark.parametrize("way", ["http", "workers", "spool"])
def test_a_fault_is_rejected(start, tmp_path, method, way):  # noqa: F811
    config, mirror = config_of(2, {"max_staleness": 500}), Mirror(tmp_path / "near", tmp_path / "far", 0.1)
    config.method = method
    options = {"http": {}, "workers": {"pool": PoolConfig(1)}, "spool": {"spools": [mirror.hub]}}[way]
    with mirror, serving(tmp_path / "hub", **options) as hub:
        steps = ENDLESS if method == "decoupled" else 64
        islands = _, faulty = start(config, steps, hub.url, mirror.island if way == "spool" else hub.url)
        healthy = faulty.train

        def flip(step):
            if faulty.toy.trained == 22:  # outside the overlap, which a result overwrites
                faulty.toy.model[0].data[0] = 1e30
            return healthy(step)

        faulty.train = flip
        train(islands, lambda: steps == ENDLESS and events(faulty.folder, "outlier"))
        assert finish(islands).abs().max() < 10
    assert {event["rejected"] for event in events(faulty.folder, "outlier")} == {True}
    assert faulty.method.loop.token_account.counts().lost["rejected"] > 0
