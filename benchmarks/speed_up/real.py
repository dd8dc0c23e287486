"""Start real trainers and a real hub or Lighthouse, each in a network namespace."""

import multiprocessing
import secrets
import tomllib
from collections import Counter
from collections.abc import Callable, Sequence
from multiprocessing.process import BaseProcess
from pathlib import Path

import msgspec
import tomli_w

from benchmarks.slow_link_goodput import island_environment, write_tokens
from benchmarks.speed_up import programs
from benchmarks.speed_up.arms import Run
from benchmarks.speed_up.results import Outcome
from harness.emulated_wan import Wan, address
from harness.events import events
from harness.settings import Settings, with_settings
from torchtitan_diloco.observe.token_counts import TokenCounts, total_counts
from torchtitan_diloco.store.events import INCARNATION

PORT = 29510
SHARDS = 64
PARAMETERS = 81_552

_forks = multiprocessing.get_context("forkserver")
_forks.set_forkserver_preload([programs.__name__, "torchtitan.experiments.torchft.trainer"])


def counts(islands: Sequence[Path]) -> Outcome:
    """Return the number of slots with each number of deltas, and the tokens that our islands have lost, by cause."""
    commits = [event for island in islands for event in events(island, "round") if event["committed"]]
    deltas = {event["round"]: len(event["participants"]) for event in commits if "participants" in event}
    accounts = [account for island in islands for account in events(island, "account")[-1:]]
    lost = total_counts(msgspec.convert(account["counts"], TokenCounts) for account in accounts).lost
    return {"slots_by_deltas": Counter(map(str, deltas.values())), "lost": lost} if deltas else {}


def write_files(run: Run, settings: Sequence[Settings], folder: Path) -> list[str]:
    """Write each island's TOML file with its ``settings``. Return the command of the hub or Lighthouse."""
    base = tomllib.loads(run.arm.model.path.read_text())
    bind = f"{address(len(settings))}:{PORT}"
    has_lighthouse = settings[0].get("transport.kind") == "gloo"
    for island, own in enumerate(settings):
        shared = {
            "job.name": "run",
            "job.dump_folder": ".",
            "island.id": island,
            "model.hf_assets_path": str(Path(base["model"]["hf_assets_path"]).resolve()),
            "data.sources": [{"path": str(Path(base["data"]["sources"][0]["path"]).resolve())}],
            "data.shards": SHARDS,
            "data.seed": run.seed,
            "debug.seed": run.seed,
            "debug.enable_structured_logging": False,
            "metrics.log_freq": 100,
        }
        if has_lighthouse:
            shared["lighthouse.address"] = f"http://{bind}"
        else:
            shared |= {"transport.urls": [f"http://{bind}"], "transport.token_file": f"island-{island}.token"}
        (folder / f"island-{island}.toml").write_text(tomli_w.dumps(with_settings(base, shared | own)))
    if has_lighthouse:
        return ["lighthouse", "island-0.toml", "--bind", bind]
    options = ["--hub.bind", bind, "--hub.dir", "hub", *write_tokens(folder, len(settings))]
    return ["hub", "serve", "island-0.toml", *options]


def start(wan: Wan, site: int, folder: Path, program: Callable[[], None]) -> BaseProcess:
    """Start a program in a site's namespace. Its output is appended to the site's log in ``folder``."""
    environment = island_environment(wan.address(site)) | {INCARNATION: secrets.token_hex(6)}
    place = wan.namespace(site), environment, folder / f"site-{site}.log"
    process = _forks.Process(target=programs.at_site, args=(*place, program))
    process.start()
    return process
