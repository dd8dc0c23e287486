"""The support table is current, and each cell agrees with what the commands accept."""

from pathlib import Path

import pytest

from tests.helpers.feature_flags import EXAMPLES
from torchtitan_diloco.cli import validate
from torchtitan_diloco.cli.amend import require_amendable
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.support import COLUMNS, FEATURES, ROUTES, cell, page
from torchtitan_diloco.config.traits import TRANSPORTS
from torchtitan_diloco.errors import UserError

PAGE = Path(__file__).parents[3] / "docs" / "reference" / "support.md"
RUN = '[model]\nname = "llama3"\nflavor = "debugmodel"\n\n[semi_sync]\nnum_islands = 2\n'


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


@pytest.mark.sample(3)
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
