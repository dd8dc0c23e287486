"""A real sbatch accepts the scripts rendered for the bundled sites."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.slurm.cluster import Cluster
from tests.slurm.ordinary_user import as_user
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.slurm.sites.profiles import load_site, site_names


@pytest.fixture(scope="module")
def all_sites(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Nodes that are large enough for any site, in the partitions of all of them."""
    sites = [load_site(name).site for name in site_names()]
    names = {queue.partition for site in sites for queue in site.queues} | {site.partition for site in sites}
    node = (
        "CPUs=288 SocketsPerBoard=1 CoresPerSocket=144 ThreadsPerCore=2 RealMemory=1000000 Gres=gpu:8 "
        "Feature=h100,gpu,hbm80g"
    )
    partitions = "\n".join(
        f"PartitionName={name} Nodes=ALL MaxTime=UNLIMITED Hidden=YES" for name in sorted(names - {""})
    )
    partitions += "\nPartitionName=other Nodes=ALL Default=YES MaxTime=UNLIMITED\nGresTypes=gpu"
    cluster = Cluster(tmp_path_factory.mktemp("all-sites"), node=node, partitions=partitions)
    yield cluster
    cluster.stop()


def test_a_real_sbatch_takes_the_job_of_every_site(
    all_sites: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = tmp_path / "any.toml"
    run.write_text('[model]\nname = "qwen3"\n[transport]\nkind = "hub"\ndir = "spool"\n')
    refused = {}
    for name in site_names():
        arguments = ["submit", str(run), "--site", name, "--dry-run", "--slurm.account", "project"]
        assert dispatch(["slurm", *arguments]) == 0
        script = tmp_path / f"{name}.sbatch"
        script.write_text(capsys.readouterr().out)
        done = subprocess.run(
            as_user("sbatch", "--test-only", str(script)),
            env=all_sites.environment,
            capture_output=True,
            text=True,
            check=False,
        )
        if "to start at" not in done.stderr:
            refused[name] = done.stderr
    assert refused == {}
