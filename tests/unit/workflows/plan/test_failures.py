"""The goodput simulator against closed forms and the paper."""

import pytest

from torchtitan_diloco.workflows.plan.failures import DAY_S, FailureModel, simulate


def test_restarts_follow_the_renewal_formula():
    model = FailureModel(mtbi_days=1, restart_s=DAY_S / 1000)
    result = simulate(model, 2000, 2, days=10, elastic=False)
    assert (result.goodput, result.uptime) == pytest.approx((50, 75), abs=1)


@pytest.mark.parametrize("slices, uptime", [(1, 50), (20, 100)])
def test_missing_slices_count_as_lost(slices, uptime):
    model = FailureModel(
        mtbi_days=1,
        slice_chips=1,
        rescale_s=0,
        rejoin_wait_s=0,
        repair_scale_s=DAY_S,
        repair_shape=1,
        repair_exponent=1,
    )
    result = simulate(model, slices, 1, days=20_000 / slices)
    assert (result.goodput, result.uptime) == pytest.approx((50, uptime), abs=1)


def test_the_seed_determines_the_result():
    first, again, other = (simulate(FailureModel(), 100_000, 2, 1, seed) for seed in (1, 1, 2))
    assert first == again != other
