"""Real runs to the last step through a hub, over HTTP and over a spool."""

import pytest

from harness.real_run import local_run, traces_of_ours, write_config

pytestmark = pytest.mark.ci

STREAMING = (
    *("--semi_sync.fragments", "2", "--semi_sync.overlap", "1", "--semi_sync.codec.wire", "int8"),
    *("--model.n_layers", "1", "--lighthouse.heartbeat_timeout_s", "60"),
)


@pytest.mark.parametrize("kind", [pytest.param("hub", marks=pytest.mark.real_processes), "spool"])
def test_two_islands_train_to_the_last_step_and_end_with_the_same_model(kind, tmp_path, corpus):
    """Islands that keep pace may leave out steps, so those with a spool wait for each other instead."""
    spool = str(tmp_path / "spool")
    waiting = ("--semi_sync.keep_pace", "false")
    own = ("--transport.dir", spool, "--hub.spools", spool, *waiting) if kind == "spool" else ()
    with local_run(
        tmp_path, write_config(tmp_path, corpus), "--transport.kind", kind, *own, *STREAMING
    ) as run:
        assert run.end(400) == 0, run.output + run.errors
        assert run.processes() == []
    assert run.digests(0) == run.digests(1) and len(run.digests(0)) >= 7
    for island in (0, 1):
        steps = [e["step"] for e in run.events(island, "inner")]
        assert steps == (list(range(1, 21)) if kind == "spool" else sorted({*steps, 20}))
    assert traces_of_ours(run.logs()) == []
