"""`preflight --hub` measures the host and compares it with the run's load."""

import re
from pathlib import Path

import pytest

from harness.recipe_hub import RECIPE
from torchtitan_diloco.cli.preflight import main
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub import speed
from torchtitan_diloco.hub.setup.folder import HubFolder
from torchtitan_diloco.workflows.check.preflight import hub_host

SMALL = ["--model.n_layers=1", "--model.vocab_size=1024"]


@pytest.fixture
def preflight(tmp_path, monkeypatch, capsys):
    """Return the exit code, each row's outcome and the output. The samples are small, but real."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(hub_host, "MATRIX", (256, 512))
    monkeypatch.setattr(hub_host, "MATRICES", 2)
    monkeypatch.setattr(speed, "CHUNKS", 1)
    monkeypatch.setattr(speed, "WRITE_BYTES", 1)
    HubFolder(Path("hub")).create("run", ["localhost"], 29520, 3, days=30)

    def run(*words):
        code, shown = main([*map(str, words)]), capsys.readouterr().out
        assert [path.name for path in tmp_path.iterdir()] == ["hub"]
        return (
            code,
            {name: outcome for outcome, name in re.findall(r"^ (\w+) +(\w.+?) +here ", shown, re.M)},
            shown,
        )

    return run


def test_a_host_keeps_up_with_slow_steps_and_not_with_fast_ones(preflight):
    code, rows, shown = preflight(RECIPE, "--hub", "--step-s=1000", *SMALL)
    assert rows["CPU keeps up"] == rows["disk keeps up"] == "ok" and "with TLS" in shown
    code, rows, shown = preflight("hub/hub.toml", "--run", RECIPE, "--step-s=0.001")
    assert (code, rows["CPU keeps up"], rows["disk keeps up"]) == (2, "fail", "fail")
    assert "more or faster cores" in shown and "faster disk" in shown


@pytest.mark.ci
def test_a_slow_rule_counts_with_the_shapes_of_the_real_model(preflight):
    assert (
        preflight(RECIPE, "--hub", "--step-s=10", "--semi_sync.merge.method=iso_c")[1]["CPU keeps up"]
        == "fail"
    )


def test_a_file_without_the_run_gets_the_hosts_figures_and_no_verdict(preflight):
    code, rows, shown = preflight("hub/hub.toml")
    assert (code, rows["merge"], rows["hub keeps up"]) == (0, "ok", "warn") and "--run FILE" in shown


def test_an_incredible_step_time_gets_no_verdict_and_a_missing_certificate_a_warning(preflight):
    code, rows, shown = preflight(
        RECIPE.with_name("quickstart.toml"), "--hub", "--transport.kind=hub", "--hub.cert=no.pem"
    )
    assert (code, rows["hub keeps up"], rows["certificate"]) == (0, "warn", "warn") and "--step-s" in shown


def test_a_folder_that_cannot_be_written_fails(preflight):
    code, rows, shown = preflight(RECIPE, "--hub", "--hub.dir=hub/ca.pem/state")
    assert (code, rows["writes"]) == (2, "fail") and "set hub.dir" in shown


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ([RECIPE, "--hub", "--island=0"], "check an island"),
        ([RECIPE, "--island=0", "--step-s=1"], "add --hub"),
        ([RECIPE, "--hub", "--step-s=0"], "--step-s"),
        ([RECIPE.with_name("llama3_8b.toml"), "--hub"], "no hub merges"),
        (["hub/hub.toml", "--run=missing.toml"], "missing.toml"),
    ],
)
def test_wrong_options_are_refused_before_anything_is_measured(preflight, words, message, monkeypatch):
    monkeypatch.delattr(speed, "time_merge")
    with pytest.raises(UserError, match=message):
        preflight(*words)


def test_a_failed_loopback_transfer_is_a_failed_row(preflight, monkeypatch):
    def refuse(*_):
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(speed, "bind", refuse)
    code, rows, shown = preflight("hub/hub.toml")
    assert (code, rows["transfers"]) == (2, "fail") and "127.0.0.1" in shown
