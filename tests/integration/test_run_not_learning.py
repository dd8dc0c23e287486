"""An island that does not learn leaves a real run, and says why."""

import pytest

from harness.real_run import local_run, write_config
from tests.helpers import event_schema
from torchtitan_diloco.cli import dispatch


@pytest.mark.timeout(400)
def test_it_is_not_restarted_and_the_other_island_finishes(tmp_path, corpus, capsys):
    config = write_config(tmp_path, corpus)
    # Clipping rounds the gradients to zero. Weight decay and the syncs still move the weights.
    tables = "[[islands]]\nid = 0\n[[islands]]\nid = 1\nranks = 2\ntraining.max_norm = 1e-60\n"
    config.write_text(config.read_text() + tables)
    with local_run(tmp_path, config, "--model.n_layers=1", "--lighthouse.heartbeat_timeout_s=15") as run:
        assert run.end(360) == 1, run.output + run.errors
    assert "not restarted: the model is not learning: all gradients were zero in the 10 steps" in run.output
    assert [run.state(island)["state"] for island in range(2)] == ["done", "fatal"]
    assert len(run.incarnations(1)) == 1 and event_schema.problems(run.events(1)) == []
    dispatch(["status", str(run.path)])
    assert "the model is not learning" in capsys.readouterr().out
