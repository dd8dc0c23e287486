"""Downloads survive bad replies and stops, and the advice after a failure follows its cause."""

import json
import os
import random
import shutil
import signal
import subprocess
import sys
import threading
from collections import Counter
from email.utils import formatdate
from pathlib import Path
from types import SimpleNamespace

import pytest
from huggingface_hub import constants, file_download
from huggingface_hub.utils import _http

from tests.helpers.hugging_face import COMMIT, Fault, add_tokenizer, downloads, write_texts
from tests.helpers.seeds import single_seeds
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.config.hub_files import HubFiles
from torchtitan_diloco.data import hugging_face
from torchtitan_diloco.data.preparing.tokenizer_files import locate_tokenizer
from torchtitan_diloco.data.site import progress
from torchtitan_diloco.data.site.building import Builder
from torchtitan_diloco.data.site.download import Downloads
from torchtitan_diloco.data.site.listing import lacks_downloads, pinned, repository_of

WEB = f"hf://datasets/org/web@{COMMIT}/data"
NAMES = [f"data/{number}.jsonl" for number in range(6)]
MODEL = 'model.hf_assets_path = "tokenizer"\nmodel.hf_assets_repo = "org/model"'


@pytest.fixture(autouse=True)
def dataset(hub):
    write_texts(hub.root / "org/web", "web", NAMES, 80)
    add_tokenizer(hub.root, "org/model")
    hub.page = 3


@pytest.fixture
def pauses(monkeypatch):
    """The pauses of our retries. Neither these nor those of huggingface_hub take any time."""
    taken = []
    monkeypatch.setattr(hugging_face, "time", SimpleNamespace(sleep=taken.append, time=lambda: 0))
    for module in (file_download, _http):
        monkeypatch.setattr(module, "time", SimpleNamespace(sleep=lambda seconds: None))
    return taken


@pytest.fixture
def short_timeouts(monkeypatch):
    """On a busy machine, a sound reply may time out too, which only causes another retry."""
    monkeypatch.setattr(hugging_face, "PAUSES_S", (0,) * 50)
    monkeypatch.setattr(hugging_face, "LEAST_TIMEOUT_S", 0.3)
    monkeypatch.setattr(constants, "HF_HUB_DOWNLOAD_TIMEOUT", 0.3)
    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 0.3)


def fail_once(hub, kind, fault):
    faults = {kind: fault}
    hub.fault = lambda asked, path: faults.pop(asked, None)
    return faults


def partial_files():
    return [path for path in Path().rglob("*") if ".unfinished-download" in path.parts]


def fetch(site):
    Builder("bundled:bpe2048", 16).fetch(site.config.data.sources[0])


@pytest.mark.ci
@pytest.mark.parametrize("keys", [{}, {"share": "0-99"}])
def test_a_gated_dataset_works_after_the_login(site, hub, monkeypatch, keys):
    hub.gated = {"org/web"}
    site.write(WEB, **keys)
    assert "hf auth login" in site.prepare(code=2) and not Path("data/web").exists()
    monkeypatch.setenv("HF_TOKEN", "made-up")
    site.prepare()


@pytest.mark.parametrize("stored", ["*" * 64, "0" * 64])
def test_a_masked_or_contradicted_list_is_asked_for_again(site, hub, stored):
    site.write(WEB)
    fetch(site)
    (listing,) = Path("data/downloads").glob("*/.files*.json")
    listing.write_text(json.dumps([file | {"sha256": stored} for file in json.loads(listing.read_text())]))
    site.prepare()
    assert stored not in listing.read_text()


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    "kind, fault, pause_s",
    [
        ("tree", Fault(429, {"Retry-After": "7"}), 7),
        ("tree", Fault(429, {"RateLimit": '"api";r=0;t=55'}), 56),
        ("info", Fault(503, {"Retry-After": formatdate(90, usegmt=True)}), 90),
        ("tree", Fault(502), 0),
        ("get", Fault(503, {"Retry-After": "3"}), 3),
    ],
)
def test_a_bad_reply_is_repeated_after_the_pause_that_it_asks_for(site, hub, pauses, kind, fault, pause_s):
    site.write(WEB)
    fail_once(hub, kind, fault)
    fetch(site)
    assert pauses == [pause_s] and len(downloads(hub.root)) == len(NAMES)


@pytest.mark.parametrize("kind", ["info", "tree"])
def test_no_request_waits_for_ever(site, hub, pauses, short_timeouts, kind):
    site.write(WEB)
    for request in (lambda: fetch(site), lambda: locate_tokenizer("org/model", "--tokenizer")):
        left = fail_once(hub, kind, Fault("stall"))
        request()
        assert not left or kind == "tree"  # only newer clients list a model's files in that way
    assert pauses


@pytest.mark.sample(5)
@pytest.mark.parametrize(
    "address, fault, advice, requests",
    [
        (WEB, Fault(502), "repeat the command later", 4),
        (WEB, Fault(429, {"Retry-After": "4000"}), "repeat the command in 4000 s", 1),
        (WEB, Fault("cut"), "a machine that reaches the Hub", 4),
        (WEB, Fault(403), "hf auth whoami", 1),
        (WEB.replace("org/web", "org/absent"), None, "correct the name", 1),
        (WEB.replace(COMMIT, "1" * 40), None, "no such revision", 1),
        (f"{WEB}/absent/*", None, "no such file or folder", 1),
    ],
)
def test_the_retries_end_and_the_advice_follows_the_cause(
    site, hub, pauses, address, fault, advice, requests
):
    site.write(address)
    hub.fault = lambda kind, path: fault
    printed = site.prepare(code=2)
    assert advice in printed and len(hub.requests) == requests
    assert ("hf auth login" in printed) == (advice == "correct the name")


@pytest.mark.parametrize("branch", ["refs/convert/parquet", "refs%2Fconvert%2Fparquet", "~parquet"])
def test_the_parquet_branch_is_pinned_in_each_spelling(branch):
    assert str(pinned(HubFiles.parse(f"hf://datasets/org/web@{branch}/data"), "--text")) == WEB


@pytest.mark.parametrize("keys", [{}, {"share": "0-99"}])
def test_a_wrong_text_key_shows_in_the_first_file(site, hub, keys):
    site.write(WEB, text_key="content", **keys)
    for _ in range(2):
        printed = site.prepare(code=2)
        assert (
            "the source's text_key" in printed and "exclude" not in printed and len(downloads(hub.root)) == 1
        )


def test_whole_documents_may_begin_with_a_binary_file(site, hub):
    folder = hub.root / "org/code"
    folder.mkdir()
    (folder / "a.o").write_bytes(b"\x7fELF\0\xff" * 50)
    (folder / "b.py").write_text("print('the king')\n" * 500)
    site.write(f"hf://datasets/org/code@{COMMIT}", format="file")
    assert "is ready" in site.prepare()


def test_an_offline_site_is_told_of_any_file_that_it_lacks(site, hub):
    site.write(WEB)
    (source,) = site.config.data.sources
    assert lacks_downloads(source)
    fetch(site)
    assert not lacks_downloads(source)
    Path(progress.input_of(source), NAMES[4]).unlink()
    assert lacks_downloads(source)


@pytest.mark.parametrize("name", ["data/1.jsonl", "plain/1.json"])
def test_a_download_that_has_changed_on_the_disk_is_fetched_again(site, hub, name):
    write_texts(hub.root / "org/web", "plain", ["plain/0.json", "plain/1.json"], 20)
    site.write(f"hf://datasets/org/web@{COMMIT}/{Path(name).parent}")
    fetch(site)
    (file,) = Path("data/downloads").glob(f"*/{name}")
    sound = file.read_text()
    file.write_text(sound.replace("king", "XXXX"))
    fetch(site)
    assert file.read_text() == sound and Counter(downloads(hub.root)).most_common(2)[1][1] == 1


def test_the_downloads_and_the_origin_of_release_1_0_serve_without_a_connection(site, hub):
    site.write(WEB)
    digest = site.digest()
    (folder,) = Path("data/downloads").iterdir()
    next(folder.glob(".files-*.json")).rename(folder / ".files.json")
    for name in (".subsets.json", ".hashes.jsonl"):
        (folder / name).unlink()
    folder.rename("data/downloads/web-9e09e13d")
    Path("data/.web.origin.json").unlink()
    Path("data/.web.prepare_from").write_text(WEB)
    site.write(f"{WEB}/[12]*")
    assert "was made from" in site.prepare(code=2)
    shutil.rmtree("data/web")
    hub.requests.clear()
    site.write(WEB)
    assert site.digest() == digest and not hub.requests


def test_a_downloaded_source_does_not_wait_for_another_download_from_its_commit(site, hub):
    site.write(WEB)
    fetch(site)
    (folder,) = Path("data/downloads").iterdir()
    with Downloads(repository_of(HubFiles.parse(WEB)), folder, "path", print).locked():
        assert site.digest()


def random_faults(seed, kinds, most):
    """Return a function that gives a seeded choice of requests a fault. It does not depend on the threads' order."""
    attempts = Counter()

    def fault(kind, path):
        attempts[kind, path] += 1
        numbers = random.Random(f"{seed} {kind} {path} {attempts[kind, path]}")
        return numbers.choice(kinds) if attempts[kind, path] <= most and numbers.random() < 0.3 else None

    return fault


def sound_digest(site, hub, keys):
    site.write(WEB, path="sound/web", **keys)
    digest = site.digest()
    (hub.root / "downloads.log").unlink()
    site.write(WEB, more=MODEL, **keys)
    return digest


def finished_files():
    return {str(file.resolve()): file.stat().st_ino for file in Path().glob("data/downloads/*/data/*")}


@pytest.mark.parametrize("seed", single_seeds(ci=1, slow=2, release=21, sweep=200))
def test_errors_and_stalls_at_any_request_change_nothing(site, hub, pauses, short_timeouts, seed):
    digest = sound_digest(site, hub, {"share": "0-99"} if seed % 2 else {})
    # The last of these ends the command.
    kinds = [*map(Fault, (429, 500, 502, 503, "stall", "cut", "hold")), Fault(400)]
    hub.fault = random_faults(seed, kinds, most=3)
    finished = {}
    for _ in range(100):
        code = site.code("data prepare run.toml --jobs 1")
        assert not partial_files() and finished.items() <= finished_files().items()
        finished = finished_files()
        if code == 0:
            break
    assert site.digest() == digest


@pytest.mark.real_processes
@pytest.mark.parametrize("seed", single_seeds(ci=0, slow=3, release=1, sweep=40))
def test_a_stop_at_any_request_loses_no_finished_file_and_leaves_no_partial_one(site, hub, seed):
    digest = sound_digest(site, hub, {"share": "0-99"} if seed % 2 else {})
    numbers = random.Random(seed)
    for stop in numbers.sample([signal.SIGINT, signal.SIGTERM, signal.SIGKILL], 3):
        finished = {f"org/web/data/{Path(name).name}" for name in finished_files()}
        hub.requests.clear()
        last = numbers.randrange(1, 14)
        is_reached = threading.Event()

        def fault(kind, path, last=last, is_reached=is_reached):
            if len(hub.requests) < last:
                return None
            is_reached.set()
            return Fault("hold")

        hub.fault = fault
        with subprocess.Popen(
            [sys.executable, "-m", "torchtitan_diloco", "data", "prepare", "run.toml"]
        ) as process:
            while process.poll() is None and not is_reached.wait(0.05):
                pass
            if process.poll() is None:
                os.kill(process.pid, stop)
            process.wait(HANG_S)
        assert finished.isdisjoint(path for kind, path in hub.requests if kind == "get")
    hub.fault = lambda kind, path: None
    assert site.digest() == digest and not partial_files()


@pytest.mark.parametrize("variable", ["HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT"])
def test_a_timeout_of_decades_does_not_overflow(site, monkeypatch, variable):
    monkeypatch.setattr(constants, variable, 1_500_000_000)
    site.write(WEB)
    fetch(site)
    assert len(list(Path("data").rglob("*.jsonl"))) >= len(NAMES)
