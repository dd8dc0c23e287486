"""A purge of a site's files: the island takes the model from the hub, or the hub learns why the job has failed."""

import shutil

from harness.hub_islands import RUN
from harness.real_run import HandStarted
from torchtitan_diloco.observe.reading import read_state
from torchtitan_diloco.observe.views.alerts import alerts_of

SETTINGS = """
model = { name = "llama3", hf_assets_path = "bundled:bpe2048", n_layers = 1, dim = 32, n_heads = 2, ffn_dim = 64 }
data = { assignment = "elastic", sources = [{ path = "corpus" }] }
training = { local_batch_size = 1, seq_len = 64 }
lr_scheduler.warmup_steps = 2
checkpoint = { enable = true, interval = 4 }
semi_sync = { method = "decoupled", num_islands = 1, sync_every = 4 }
transport.kind = "hub"
"""


def test_a_site_outlasts_a_purge_of_its_checkpoints_and_reports_one_of_its_corpus(tmp_path, corpus, make_hub):
    def job(hub, steps):
        site = HandStarted(
            tmp_path, file, f"--transport.urls={hub.url}", f"--training.steps={steps}", name=RUN
        )
        try:
            site.end()
        finally:
            site.stop()
        return read_state(folder), site.output

    folder = tmp_path / "outputs" / RUN / "island-0"
    (file := tmp_path / "run.toml").write_text(SETTINGS)
    shutil.copytree(corpus, tmp_path / "corpus")
    hub = make_hub(folder=tmp_path / "hub")
    assert job(hub, 8)[0].state == "done"
    for path in [path for path in (folder / "checkpoint").rglob("*") if path.is_file()]:
        path.unlink()

    state, output = job(empty := make_hub(), 16)
    assert state.state == "fatal" and "The hub does not have" in state.reason, output
    assert empty.service.hub.run.state is None

    state, output = job(hub, 16)
    assert state.state == "done" and "continues from the hub's model" in output, output
    assert hub.service.hub.run.state.merged_tokens == 16 * 64

    shutil.rmtree(tmp_path / "corpus")
    state, output = job(hub, 24)
    assert state.state == "fatal", output
    assert any("has failed" in text and state.reason[:80] in text for text in alerts_of(hub.reports.run()))
