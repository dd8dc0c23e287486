"""The 14B recipe's hub uses its threads without any setting."""

import os

import pytest

from harness.recipe_hub import measure_hub, scaled_recipe


@pytest.mark.real_processes
@pytest.mark.timeout(300)
def test_the_recipes_hub_merges_and_moves_payloads_outside_its_event_loop():
    threads = measure_hub(scaled_recipe("140M"), rounds=1)["threads_ns"]
    assert threads["body"] > 0 and (threads.get("tile", 0) > threads["merge"] or os.cpu_count() == 1)
