"""Selection of a local run's rendezvous server."""

import pytest

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.reachability import await_lighthouse
from torchtitan_diloco.workflows.run.server import given_address, require_server, server_of


def config(folder: str = "", spools: tuple[str, ...] = ()) -> RunConfig:
    made = RunConfig()
    made.semi_sync.method = "diloco"
    made.transport.kind = "spool"
    made.transport.dir = folder
    made.hub.spools = list(spools)
    return made


@pytest.mark.parametrize("folder, spools", [("", ()), ("/a", ()), ("", ("/a",)), ("/a", ("/b",))])
def test_a_local_run_over_a_spool_needs_one_folder_for_both_sides(folder, spools):
    run = config(folder, spools)
    with pytest.raises(UserError, match=r"transport\.dir and hub\.spools"):
        require_server(run, server_of(run))


def test_a_local_run_over_a_spool_starts_a_hub_and_no_lighthouse():
    run = config("/a", ("/a",))
    require_server(run, server_of(run))
    assert (server_of(run).name, given_address(run, server_of(run))) == ("hub", "")


def test_an_island_behind_a_spool_waits_for_no_address():
    await_lighthouse(config("/a"), say=lambda line: None)
    with pytest.raises(UserError, match=r"transport\.dir is empty"):
        await_lighthouse(config(), say=lambda line: None)
