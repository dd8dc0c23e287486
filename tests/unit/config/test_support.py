"""The support table is current, and each cell agrees with what the commands accept."""

from pathlib import Path

import pytest

from torchtitan_diloco.cli import validate
from torchtitan_diloco.cli.amend import require_amendable
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.support import COLUMNS, FEATURES, ROUTES, cell, page
from torchtitan_diloco.config.traits import TRANSPORTS
from torchtitan_diloco.errors import UserError

PAGE = Path(__file__).parents[3] / "docs" / "reference" / "support.md"
RUN = '[model]\nname = "llama3"\nflavor = "debugmodel"\n\n[semi_sync]\nnum_islands = 2\n'
EXAMPLES = {
    "Fragments": "--semi_sync.fragments 2",
    "Overlap": "--semi_sync.overlap 1",
    "Token budget": "--training.tokens 1e6",
    "The key `semi_sync.apply`": "--semi_sync.apply rebase",
    "Quantized deltas": "--semi_sync.codec.wire int8",
    "The guard on deltas": "--semi_sync.guard.threshold 8",
    "Skipping bad steps": "--semi_sync.guard.skip_bad_steps true",
    "Averaged buffers": "--island.buffers average",
    "Top-k deltas": "--semi_sync.codec.wire topk",
    "SparseLoCo": "--semi_sync.codec.wire topk_2bit --semi_sync.codec.error_feedback true --semi_sync.codec.result exact",
    "Error feedback": "--semi_sync.codec.wire int8 --semi_sync.codec.error_feedback true",
    "RDA, Iso-C, TIES and DARE": "--semi_sync.merge.method rda",
    "Fisher merging": "--semi_sync.merge.method fisher",
    "Moment averaging": "--semi_sync.optimizer_state.exp_avg 3",
    "The adaptive outer step": "--semi_sync.outer.adaptive true",
    "Outer AdamW": "--semi_sync.outer.name adamw",
    "Consensus of the deltas": "--semi_sync.merge.consensus true",
    "Several gateways": "--island.gateways per_node",
    "Keeping pace with the fastest island": "--semi_sync.keep_pace true",
    "A sync interval per island": "--island.own_sync_every 50",
    "Different data per island": "--data.shared false",
    "Elastic data": '--data.assignment elastic --data.sources [{"path":"corpus","prepare_from":"bundled:kjv"}]',
    "Learning-rate warm-up after a join": "--island.rewarm_steps 10",
    "NCCL between islands": "--transport.all_reduce nccl",
    "`amend`": "--semi_sync.sync_every 50",
}
"""The flags that enable each feature, by its label without the link."""


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setattr(validate, "render", lambda resolved: ())  # printing every key takes most of the time
    (tmp_path / "run.toml").write_text(RUN)
    return str(tmp_path / "run.toml")


def accepts(command, *arguments):
    try:
        command(*arguments)
    except UserError:
        return False
    return True


def test_the_committed_page_is_up_to_date():
    """If this fails: python -m torchtitan_diloco.config.support > docs/reference/support.md"""
    assert PAGE.read_text() == page()


def test_every_transport_between_processes_has_a_row():
    assert {route.kind for route in ROUTES} == {kind for kind, t in TRANSPORTS.items() if not t.in_process}


@pytest.mark.ci
@pytest.mark.parametrize("route", ROUTES, ids=lambda route: route.kind + route.flags.split(" ")[0])
@pytest.mark.parametrize("method", COLUMNS)
def test_the_commands_accept_what_the_table_says(file, method, route, capsys):
    flags = ["--semi_sync.method", method, "--transport.kind", route.kind, *route.flags.split()]
    assert accepts(validate.main, [file, *flags]) == route.carries(COLUMNS[method])
    if not route.carries(COLUMNS[method]):
        return
    usual = set(capsys.readouterr().out.splitlines())
    for feature in FEATURES:
        label = feature.label.removeprefix("[").partition("](")[0]
        example, expected = EXAMPLES[label].split(), cell(feature, COLUMNS[method])
        if label == "`amend`":
            changes = {example[0].removeprefix("--"): int(example[1])}
            accepted = accepts(require_amendable, load_config(file, flags).config, changes, "")
        else:
            accepted = accepts(validate.main, [file, *flags, *example])
        assert accepted == (expected != "no"), feature.label
        notes = "\n".join(set(capsys.readouterr().out.splitlines()) - usual)
        assert ("is not used" in notes or "no effect" in notes) == (expected == "unused"), feature.label
