"""Over every transport, an island with another chat template is refused, and the hub can export without any file."""

import json
import shutil
from contextlib import ExitStack

import pytest

from harness.hub_islands import RUN
from harness.real_run import REPO, HandStarted, write_config
from tests.helpers.chats import save_tokenizer
from tests.helpers.hub_process import HubProcess
from tests.helpers.lighthouse_process import LighthouseProcess
from tests.helpers.timeouts import until
from torchtitan_diloco import cli

SMALL = "--model.n_layers=1", "--model.dim=32", "--model.n_heads=2", "--model.rope_theta=1000"
CHAT = REPO / "train_configs/chat.toml"


def start_hub(stack, folder, kind, *more, **settings):
    """Start a hub, and return it with an island's flags."""
    (spool := folder / "spool").mkdir()
    hub = HubProcess(folder, *more, spools=[str(spool)], **settings)
    stack.callback(hub.kill)
    hub.start()
    link = f"--transport.urls={hub.url}" if kind == "hub" else f"--transport.dir={spool}"
    return hub, (f"--transport.kind={kind}", link)


@pytest.mark.parametrize(
    "method, kind",
    [("diloco", "hub"), ("decoupled", "spool"), ("diloco", "gloo"), ("gossip", "gloo"), ("sync", "gloo")],
)
def test_islands_with_different_templates_do_not_train_together(method, kind, tmp_path):
    other = save_tokenizer(tmp_path / "other")
    (other / "chat_template.jinja").write_text(
        (other / "chat_template.jinja").read_text().replace(":{{", "!{{")
    )
    with ExitStack() as stack:
        if kind == "gloo":
            link = (f"--lighthouse.address={stack.enter_context(LighthouseProcess(tmp_path)).address}",)
        else:
            _, link = start_hub(stack, tmp_path, kind)
        flags, islands = (*SMALL, *link, f"--semi_sync.method={method}"), []
        for island, tokenizer in enumerate(("bundled:bpe2048", other)):
            own = "--island.id", str(island), f"--model.hf_assets_path={tokenizer}"
            islands.append(HandStarted(tmp_path, CHAT, *flags, *own, name=RUN))
            stack.callback(islands[-1].stop)
        until(lambda: any(island.process.poll() is not None for island in islands))
        refused = next(island for island in islands if island.process.poll() is not None)
        assert "must agree on tokenizer.chat_template: " in refused.output, refused.output[-3000:]
        number = islands.index(refused)
        assert not refused.events(number, "round")
        # The other island may have started the run alone.
        assert all(number not in event["participants"] for event in refused.events(1 - number, "round"))


@pytest.mark.parametrize("kind, workers", [("hub", 0), ("spool", 1)])
def test_the_hub_exports_without_a_file_and_keeps_its_model(kind, workers, corpus, tmp_path):
    site, tokenizer = tmp_path / "site", save_tokenizer(tmp_path / "tokenizer", "{{ ours }}")
    with ExitStack() as stack:
        folder = tmp_path / "hub"
        hub, link = start_hub(
            stack, tmp_path, kind, "--milestones.interval=10", dir=str(folder), workers=workers
        )

        def train(*more):
            flags = *SMALL, *link, "--semi_sync.num_islands=1", f"--model.hf_assets_path={tokenizer}", *more
            island = HandStarted(site, write_config(tmp_path, corpus), *flags, name=RUN)
            stack.callback(island.stop)
            return island.end(), island.output

        code, output = train()
        assert code == 0, output[-3000:]
        shutil.rmtree(site)
        code, output = train("--model.rope_theta=2000", "--training.steps=30", "--island.amend")
        assert code != 0 and "model.rope_theta: 2000.0 here" in output and "cannot change its model" in output
        assert hub.terminate() == 0
    shutil.rmtree(tokenizer)
    assert cli.dispatch(["export", str(folder), "--output", str(tmp_path / "hf"), "--format", "hf"]) == 0
    assert json.loads((tmp_path / "hf/config.json").read_text())["rope_theta"] == 1000
    assert (tmp_path / "hf/chat_template.jinja").read_text() == "{{ ours }}"
