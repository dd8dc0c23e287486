"""Through a hub, a run begins from the intended weights, whichever site comes first."""

from functools import partial

import pytest

from harness.sites import virtual_network
from tests.helpers.counting_sites import Fleet
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.history.lineage import RANDOM

PRETRAINED = 7.0


@pytest.fixture(params=["decoupled", "diloco"])
def fleet(request, tmp_path):
    """Only site 1 has the pretrained weights, in a coordinate that no step changes."""
    with virtual_network() as network:
        fleet = Fleet(network, tmp_path, [1.0, 1.0], 2000, method=request.param)
        fleet.sites[1].begun = 0
        for weight in fleet.sites[1].learner.model:
            weight.data[3] = PRETRAINED
        yield fleet


def after(fleet, seconds, job):
    fleet.clock.sleep(seconds)
    return job()


@pytest.mark.ci
def test_a_site_without_the_weights_does_not_start_the_run_after_its_timeout(fleet):
    for site in fleet.sites:
        site.weights_at = (1,)
    fleet.run(
        partial(fleet.sites[0].run_job, 90),
        partial(after, fleet, 40, partial(fleet.sites[1].run_job, 50)),
    )
    state = fleet.network.hub.run.state
    assert state.turn and all(fragment.anchor[3] == PRETRAINED for fragment in state.states)
    assert state.origin.began and state.origin.weights != RANDOM
    assert [site.method.outer.origin for site in fleet.sites] == [state.origin] * 2


@pytest.mark.ci
def test_pretrained_weights_are_refused_once_the_run_has_begun_without_them(fleet):
    def join_late():
        with pytest.raises(UserError, match="but the run began with random weights"):
            after(fleet, 40, fleet.sites[1].run_job)

    fleet.run(partial(fleet.sites[0].run_job, 90), join_late)
    assert all(fragment.anchor[3] == 0 for fragment in fleet.network.hub.run.state.states)
