"""An unusable TorchFT is refused with its cause and the remedy."""

import sys

import pytest

from tests.helpers.optional_torchft import require_torchft

require_torchft()

import torchft.process_group

from torchtitan_diloco.config.schema.diloco import IslandConfig, LighthouseConfig, TransportConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.semi_sync.methods.sync.quorum import open_lockstep
from torchtitan_diloco.util.versions import torchft_import_failure, torchft_interface_problem


def start():
    open_lockstep(IslandConfig(), LighthouseConfig(), TransportConfig(), IslandGroup())


@pytest.mark.parametrize(
    "methods, is_known",
    [
        (["configure"], True),
        (["reconfigure", "get_reconfigure_handle"], True),
        (["reconfigure"], False),
        ([], False),
    ],
)
def test_both_interfaces_are_known(methods, is_known):
    assert (torchft_interface_problem(methods) is None) == is_known


def test_an_unknown_interface_is_refused_before_the_island_connects(monkeypatch):
    import torchtitan_diloco.exchange.gloo.ft_manager  # noqa: F401 - before TorchFT is changed

    monkeypatch.setattr(torchft.process_group, "ProcessGroup", type("ProcessGroup", (), {"rebuild": None}))
    with pytest.raises(UserError, match=r"interface of this TorchFT.*torchft==0\.2\.0"):
        start()


def test_a_missing_torchft_names_the_version_to_build(monkeypatch):
    monkeypatch.setitem(sys.modules, "torchft.process_group", None)
    with pytest.raises(
        UserError, match=r"cannot be imported \(.*torchft.process_group.*0\.2\.0.*from source"
    ):
        start()


def test_a_dependency_that_breaks_the_import_is_named():
    error = ImportError("cannot import name 'LoggingHandler'", name="opentelemetry.sdk._logs")
    message = str(torchft_import_failure("transport.kind = gloo", error))
    assert (
        "LoggingHandler" in message and "opentelemetry-sdk<1.46" in message and "from source" not in message
    )
