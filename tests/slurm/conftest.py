"""Clusters and islands for the tests beside this file."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.real_run import write_config
from tests.slurm.cluster import Cluster, missing
from tests.slurm.login_node import LoginNode
from torchtitan_diloco.data.preparing.prepare import prepare


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    if why := missing():
        for item in items:
            if Path(__file__).parent in item.path.parents:
                item.add_marker(pytest.mark.skip(reason=why))


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Two nodes of two cores."""
    cluster = Cluster(tmp_path_factory.mktemp("cluster"))
    yield cluster
    cluster.stop()


@pytest.fixture(scope="session")
def corpus(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("corpus")
    text = folder / "text.txt"
    text.write_text(
        "\n\n".join(f"{n} men went up to the city, and {n * 7} came down again. " * 9 for n in range(2000))
    )
    prepare([text], "bundled:bpe2048", 64, folder / "prepared")
    return folder / "prepared"


@pytest.fixture(scope="module")
def login(tmp_path_factory: pytest.TempPathFactory, cluster: Cluster, corpus: Path) -> LoginNode:
    """A user's shell on the cluster, with the file of a run of one island."""
    folder = tmp_path_factory.mktemp("home")
    write_config(folder, corpus)
    return LoginNode(folder, cluster)
