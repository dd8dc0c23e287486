"""Two Slurm clusters train one model over a slow network; either can restart while the other continues."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from harness.emulated_wan import Wan
from harness.hub_islands import RUN
from harness.real_run import write_config
from tests.helpers.hub_process import HubProcess
from tests.helpers.lighthouse_process import LighthouseProcess
from tests.slurm.cluster import FAKETIME, Cluster
from tests.slurm.login_node import LoginNode, SlurmRun

SETTINGS = (
    *("--training.steps", "100000", "--semi_sync.sync_every", "10", "--semi_sync.codec.wire", "int8"),
    *("--slurm.time", "5:00:00", "--lighthouse.patience_s", "120"),
)


@pytest.fixture(scope="module")
def wan() -> Iterator[object]:
    """Two clusters and a machine that both can dial; nothing else can be reached."""
    with Wan(sites=3, rate=1e9, delay_s=0.02) as wan:
        yield wan


@pytest.fixture(scope="module")
def clusters(wan, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Cluster]]:
    """Whose time limits come ten times as fast."""
    if FAKETIME is None:
        pytest.skip("a fast clock needs libfaketime: apt-get install libfaketime")
    with ExitStack() as stack:
        found = []
        for site in range(2):
            folder = tmp_path_factory.mktemp(f"site{site}")
            found.append(Cluster(folder, speed=10, inside=partial(wan.command, site)))
            stack.callback(found[-1].stop)
        yield found


@pytest.fixture
def hub(wan, tmp_path: Path) -> Iterator[Callable[[int], list[str]]]:
    """What an island is told to reach it."""
    tokens = {f"island-{i}": str(i) * 32 for i in range(2)}
    (tmp_path / "tokens.toml").write_text("".join(f'{who} = "{token}"\n' for who, token in tokens.items()))
    for who, token in tokens.items():
        (tmp_path / who).write_text(token)
    for file in tmp_path.iterdir():
        file.chmod(0o600)
    hub = HubProcess(
        tmp_path, host=wan.address(2), prefix=wan.command(2, []), tokens=str(tmp_path / "tokens.toml")
    )
    hub.start()
    yield lambda island: [
        *("--transport.kind", "hub", "--transport.urls", f'["{hub.url}"]'),
        *("--transport.token_file", str(tmp_path / f"island-{island}")),
    ]
    hub.kill()


@pytest.fixture
def lighthouse(wan, tmp_path: Path) -> Iterator[Callable[[int], list[str]]]:
    with LighthouseProcess(tmp_path, wan.address(2), wan.command(2, [])) as process:
        yield lambda island: ["--transport.kind", "gloo", "--lighthouse.address", process.address]


@pytest.mark.parametrize("meeting", ["hub", pytest.param("lighthouse", marks=pytest.mark.slow)])
def test_either_cluster_s_job_ends_and_is_followed_while_the_other_trains_on(
    meeting: str,
    request: pytest.FixtureRequest,
    wan,
    clusters: list[Cluster],
    tmp_path_factory: pytest.TempPathFactory,
    corpus: Path,
) -> None:
    reach = request.getfixturevalue(meeting)
    runs: list[SlurmRun] = []
    jobs: list[list[int]] = []
    logins: list[LoginNode] = []
    for island, cluster in enumerate(clusters):
        home = tmp_path_factory.mktemp("home")
        write_config(home, corpus)
        # The site's proxy leads nowhere, and is not asked for the hub.
        logins.append(LoginNode(home, cluster, island, reach(island), no_proxy=wan.address(2)))
        jobs.append(logins[-1].submit(RUN, *SETTINGS, chain=3))
        runs.append(logins[-1].run(RUN))

    def together(since: float = 0.0) -> list[int]:
        """Slots that both have committed with one another."""
        both = (
            {e["round"] for e in run.events(i, "round") if e["committed"] and e["participants"] == [0, 1] and e["t"] > since}
            for i, run in enumerate(runs)
        )  # fmt: skip
        return sorted(set.intersection(*both))

    clusters[0].until(together, 120)
    for leaving, staying in ((0, 1), (1, 0)):
        first, second, _ = jobs[leaving]
        runs[leaving].let_time_run_out(first)
        assert runs[leaving].end_of(first) == ("FAILED", "75:0")  # saved, and left before its limit
        left = [e for e in runs[leaving].events(leaving) if e["event"] != "job"][-1]["t"]
        runs[leaving].until_step(second, runs[leaving].reached(first) + 1)
        back = runs[leaving].events(leaving, "join")[-1]["t"]
        clusters[0].until(lambda back=back: together(back), 60)
        alone = [e for e in runs[staying].events(staying, "round") if left < e["t"] < back and e["committed"]]
        assert len(alone) >= 2 and all(e["participants"] == [staying] for e in alone[1:-1]), alone

    for login in logins:
        login.slurm("drain", RUN)
    for island, run in enumerate(runs):
        assert run.end_of(jobs[island][1]) == ("FAILED", "75:0")
        assert run.end_of(jobs[island][2])[0] == "CANCELLED"
    digests = [run.digests(island) for island, run in enumerate(runs)]
    common = digests[0].keys() & digests[1].keys()
    assert len(common) >= 3 and all(digests[0][slot] == digests[1][slot] for slot in common)
