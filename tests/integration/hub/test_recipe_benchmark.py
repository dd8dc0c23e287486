"""The benchmark of the 14B recipe's hub runs, and the hub uses its threads without any setting."""

import json
import os

import pytest

from benchmarks import hub_recipe


@pytest.mark.real_processes
@pytest.mark.timeout(300)
def test_the_recipes_hub_merges_and_moves_payloads_outside_its_event_loop(tmp_path):
    out = tmp_path / "figures.json"
    options = f"--sizes 140M --rounds 1 --merge-pairs 0 --without-release --out {out}"
    assert hub_recipe.main(options.split()) == 0
    threads = json.loads(out.read_text())["sizes"]["140M"]["current"]["threads_ns"]
    assert threads["body"] > 0 and (threads.get("tile", 0) > threads["merge"] or os.cpu_count() == 1)
