"""The commands of the pages about the training methods and the outer step, in the order of each page."""

import re

from harness.events import events
from tests.helpers.doc_pages import blocks, follow


def shortened(page, steps):
    """Return the blocks of a page, with every run limited to `steps`."""
    flags = f"--training.steps {steps} --training.tokens none"
    return [
        (language, re.sub(r"(?m)^torchtitan-diloco run .*", rf"\g<0> {flags}", block))
        for language, block in blocks(page)
    ]


def final_digests(run, islands):
    """Return the distinct digests of the islands' last rounds."""
    return {events(run / f"island-{island}", "round")[-1]["digest"] for island in range(islands)}


def test_plan_prints_what_the_page_about_methods_shows(tmp_path):
    page = blocks("guides/methods.md")
    output = follow(page, tmp_path).of("plan")
    (shown,) = (block for language, block in page if language == "text")
    for line in shown.splitlines():
        assert line == "..." or line in output


def test_the_replay_of_the_decoupled_recipe_ends_with_the_same_model(tmp_path):
    follow(shortened("guides/decoupled.md", 48), tmp_path)
    (digest,) = final_digests(tmp_path / "outputs/laptop_decoupled", 3)
    assert digest and final_digests(tmp_path / "outputs/again", 3) == {digest}


def test_the_islands_of_the_gossip_recipe_end_with_one_model(tmp_path):
    follow(shortened("guides/gossip.md", 20), tmp_path)
    (digest,) = final_digests(tmp_path / "outputs/gossip_global_m1_local_m2", 4)
    assert digest


def test_the_recipe_with_merge_rules_reports_its_consensus_and_is_evaluated(tmp_path):
    transcript = follow(shortened("guides/outer-step.md", 20), tmp_path)
    assert len(events(tmp_path / "outputs/rda_hybrid/island-0", "consensus")) == 2
    assert "perplexity" in transcript.of("eval")
