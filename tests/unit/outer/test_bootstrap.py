"""The number of islands needed to bootstrap a run, before and after the timeout."""

import pytest

from torchtitan_diloco.outer.history.membership import bootstrap_minimum, describe_bootstrap, may_bootstrap


@pytest.mark.parametrize(
    "rule, islands, fewest",
    [("wait_all", 3, 3), ("majority", 2, 2), ("majority", 3, 2), ("majority", 4, 3), ("any", 4, 1)],
)
def test_all_bootstrap_at_once_and_fewer_only_where_the_rule_lets_them_when_the_timeout_is_over(
    rule, islands, fewest
):
    assert bootstrap_minimum(rule, islands) == fewest
    for present in range(1, islands + 1):
        assert may_bootstrap(rule, islands, present, overdue=False) == (present == islands)
        assert may_bootstrap(rule, islands, present, overdue=True) == (present >= fewest)


def test_who_is_waited_for_is_said_with_when_fewer_will_do():
    assert describe_bootstrap("wait_all", 3, 5.0) == "3 islands"
    assert describe_bootstrap("majority", 2, 5.0) == "2 islands"
    assert describe_bootstrap("any", 3, 5.0) == "3 islands, or 1 of them after 5 s (lighthouse.patience_s)"
