"""Assign tiers and timeouts by folder, fix all seeds, and keep tests on loopback, on the CPU and on one thread."""

import atexit
import gc
import json
import logging
import os
import random
import signal

# Before torch is imported anywhere: gloo would otherwise resolve the host name, and each rank would take all cores.
os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
os.environ.setdefault("RUST_LOG", "warn")
os.environ.setdefault("HF_HUB_OFFLINE", "1")
os.environ.setdefault("HF_DATASETS_OFFLINE", "1")
# Only tests/integration/accelerator uses GPUs. It finds the original selection in DILOCO_TEST_GPUS.
os.environ.setdefault(
    "DILOCO_TEST_GPUS", json.dumps({k: v for k, v in os.environ.items() if k.endswith("_VISIBLE_DEVICES")})
)
os.environ.pop("HIP_VISIBLE_DEVICES", None)
os.environ["CUDA_VISIBLE_DEVICES"] = ""
if os.environ.get("DILOCO_SEED") == "random":  # drawn once; worker processes inherit it
    os.environ["DILOCO_SEED"] = str(random.SystemRandom().randrange(2**31))

import sys
import tempfile
from collections.abc import Iterator
from contextlib import chdir
from pathlib import Path

import psutil
import pytest
from hypothesis import HealthCheck, settings

from tests.helpers import fork_server
from tests.helpers.optional_torchft import require_torchft
from tests.helpers.seeds import SEED
from torchtitan_diloco.net import tokens
from torchtitan_diloco.util import runtime
from torchtitan_diloco.util.versions import TITAN_03

pytest_plugins = ["tests.helpers.tiers", "tests.helpers.progress", "tests.helpers.durations"]
collect_ignore = ["unit/titan/engine" if TITAN_03 else "unit/titan/v03"]

# No deadline per example: other work shares the CPUs, and each test has its own timeout.
settings.register_profile(
    "project",
    deadline=None,
    database=None,
    derandomize="DILOCO_SEED" not in os.environ,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("project")

# The account's corpus stamps and site profiles must not reach a test. pytest's workers share the folders of their parent.
if "PYTEST_XDIST_WORKER" not in os.environ:
    CACHE = tempfile.TemporaryDirectory(prefix="tests-cache-")
    CONFIG = tempfile.TemporaryDirectory(prefix="tests-config-")
    os.environ["XDG_CACHE_HOME"] = CACHE.name
    os.environ["XDG_CONFIG_HOME"] = CONFIG.name

# The account's tokens stay out of the home folder too. Each process that starts tests has its own.
TOKENS = tempfile.TemporaryDirectory(prefix="tests-tokens-")
os.environ[tokens.FOLDER_VARIABLE] = TOKENS.name
tokens.account_token()  # the ordinary user of the Slurm tests can read it, but could not make it

TIMEOUTS_S = {"unit": 600, "exhaustive": 600, "integration": 600, "slurm": 600}
"""Folder below tests/ (also a marker) -> default timeout. It catches hangs and says nothing about speed."""

TIERS = {"unit": "quick", "exhaustive": "ci", "integration": "slow", "slurm": "slow"}
"""Folder -> the tier of its tests that are marked neither `quick` nor `ci`, unless they are marked with a later tier."""


def pytest_configure(config: pytest.Config) -> None:
    if sys.platform == "linux" and os.environ.get("DILOCO_TEST_FORK") != "0":
        fork_server.install()
    config.add_cleanup(fork_server.close)
    config.pluginmanager.register(ThreadCollector())


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    # A shell ignores SIGINT in background jobs, and an earlier test may have left its own handler.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if item.get_closest_marker("torchft"):
        require_torchft()
    fork_server.enabled = item.get_closest_marker("real_processes") is None


def pytest_report_header() -> str:
    return f"DILOCO_SEED={SEED}"


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    root = Path(__file__).parent
    for item in items:
        folder = item.path.relative_to(root).parts[0]
        if folder not in TIMEOUTS_S:
            raise pytest.UsageError(f"{item.path}: tests live in one of {sorted(TIMEOUTS_S)} below tests/")
        item.add_marker(folder)
        if not TITAN_03 and item.get_closest_marker("titan03"):
            item.add_marker(pytest.mark.skip(reason="needs TorchTitan 0.3"))
        if not any(map(item.get_closest_marker, ("quick", "ci"))):
            item.add_marker(TIERS[folder])
        if item.get_closest_marker("timeout") is None:
            item.add_marker(pytest.mark.timeout(TIMEOUTS_S[folder]))


def pytest_collection_finish() -> None:
    """Exempt the imported modules and the test items from garbage collection, whose pauses stop a test's threads."""
    gc.collect()
    gc.freeze()


class ThreadCollector:
    """Collects garbage once tests have left many threads.

    The process groups of a finished trainer poll until it is collected. Hundreds of them double the time of later tests.
    """

    MARGIN = 40

    def __init__(self) -> None:
        self._limit = self.MARGIN

    def pytest_runtest_logfinish(self) -> None:
        process = psutil.Process()
        if process.num_threads() > self._limit:
            gc.collect()
            self._limit = process.num_threads() + self.MARGIN


def pytest_unconfigure() -> None:
    """Let the interpreter collect everything at its exit, or Triton's bindings would report the frozen objects as leaks."""
    gc.unfreeze()
    atexit.unregister(gc.freeze)  # see scripts/test_env.sh


@pytest.fixture(scope="session", autouse=True)
def outside_the_checkout(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Work in an empty folder. In the checkout, a recipe would find the user's own run of it in ``outputs/``."""
    with chdir(tmp_path_factory.mktemp("cwd")):
        yield


@pytest.fixture(autouse=True)
def seed_global_generators() -> None:
    """Make unseeded draws independent of the tests that ran earlier in this process."""
    random.seed(SEED)
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(SEED)


@pytest.fixture(autouse=True)
def forget_failed_threads() -> None:
    """Keep the threads of earlier tests from ending a trainer in this process."""
    runtime.failures.clear()


@pytest.fixture(autouse=True)
def forget_log_streams() -> Iterator[None]:
    """Remove the handlers that a command has given the root logger, since pytest closes the streams that it captures."""
    yield
    for handler in list(logging.root.handlers):
        if type(handler) is logging.StreamHandler:
            logging.root.removeHandler(handler)


@pytest.fixture
def unlimited_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let islands train on through an outage that is a far larger share of its run than a real one."""
    monkeypatch.setattr("torchtitan_diloco.semi_sync.wait_rules.UNMERGED_SHARE", 1.0)
