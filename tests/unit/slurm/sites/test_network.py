"""A transport that cannot work between the sites of a run is refused, with the one that can."""

import re
from pathlib import Path

import pytest

from torchtitan_diloco.cli import dispatch


@pytest.fixture
def validate(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    """validate(sites, *settings) -> (exit code, stdout, stderr)"""

    def validate(sites: list[str], *settings: str) -> tuple[int, str, str]:
        file = tmp_path / "run.toml"
        tables = "".join(f'[[islands]]\nid = {i}\nsite = "{site}"\n' for i, site in enumerate(sites))
        file.write_text(f'[model]\nname = "qwen3"\nflavor = "14B"\n{tables}')
        code = dispatch(["validate", str(file), *settings])
        return code, *capsys.readouterr()

    return validate


def test_gloo_between_two_centres_is_refused_and_a_hub_proposed(validate) -> None:
    code, _, said = validate(["leonardo", "lumi"])
    assert code == 2 and said.count("\n") == 1
    assert 'transport.kind = "gloo" needs nodes that reach one another' in said
    assert "leonardo (island 0) and lumi (island 1)" in said and 'use "hub"' in said
    code, _, said = validate(["cloud", "lumi"], "--semi_sync.method", "sync")
    assert (
        code == 2
        and 'semi_sync.method = "sync" needs nodes' in said
        and "the nodes of lumi (island 1)" in said
    )


@pytest.mark.sample(3)
@pytest.mark.ci
@pytest.mark.parametrize(
    "sites, settings",
    [
        (["leonardo", "leonardo"], []),
        (["cloud", "cloud"], []),
        (["lumi"], []),
        (["leonardo", "lumi", "jupiter"], ["--transport.kind", "hub"]),
        (["leonardo", "marenostrum"], ["--transport.kind", "hub", "--transport.dir", "spool"]),
        (["leonardo", "lumi"], ["--semi_sync.method", "none"]),
    ],
)
def test_what_works_is_not_refused(validate, sites: list[str], settings: list[str]) -> None:
    assert validate(sites, *settings)[0] == 0


def test_where_nothing_gets_out_a_hub_needs_a_folder(validate) -> None:
    code, _, said = validate(["leonardo", "marenostrum"], "--transport.kind", "hub")
    assert code == 2
    assert re.search(r"transport\.dir is empty, and marenostrum \(island 1\) reaches no hub", said)


def test_a_site_without_a_profile_is_reported(validate) -> None:
    code, shown, _ = validate(["leonardo", "attic"])
    assert code == 0 and 'warning: site "attic" of island 1 has no profile here' in shown
