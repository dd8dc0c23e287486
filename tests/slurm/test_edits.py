"""Submitting again makes a real queue match the edited file."""

import re
import shutil

from tests.slurm.login_node import ALONE, PACE, LoginNode


def test_edits_a_purge_and_a_drain_all_reach_the_next_job(login: LoginNode) -> None:
    run, cluster = login.run("edited"), login.cluster
    file = login.folder / "trial.toml"
    original = file.read_text()

    def submit(description: str, nodes: int = 1) -> str:
        file.write_text(f"# {description}\n{original}")
        options = (
            "--job.name",
            "edited",
            *ALONE,
            *PACE,
            "--training.steps",
            "10000",
            "--slurm.directives=--hold",
        )
        return login.slurm(
            "submit", "trial.toml", "--site", "trial", "--chain", "2", *options, "--slurm.nodes", str(nodes)
        )

    def jobs() -> list[int]:
        """Return the chain, without the trial job of an edit, which may still be completing."""
        return sorted(job for job in cluster.jobs() if "-island-" in cluster.job(job)["JobName"])

    submit("first", nodes=2)
    wide = jobs()
    assert "nothing was submitted" in submit("first", nodes=2) and jobs() == wide

    assert "differed in --nodes" in submit("first")
    first, second = jobs()
    assert [first, second] == wide and cluster.job(first)["NumNodes"].startswith("1")

    shutil.rmtree(run.path)
    said = submit("second")
    assert "was missing" in said and f"updated jobs {first}, {second}" in said and jobs() == [first, second]
    cluster("scontrol", "release", str(first))
    run.until_step(first, 2)
    assert (run.island(0) / f"logs/{first}.toml").read_text().startswith("# second\n")
    assert "differ" not in submit("second")
    assert f"job {first} is running, and still differs" in submit("third")

    (rank,) = run.ranks()
    rank.suspend()  # as in a slow save
    login.slurm("drain", "edited")
    later = int(re.search(r"jobs (\d+) to", submit("third"))[1])
    assert cluster.jobs()[first] == "RUNNING"
    rank.resume()
    assert run.end_of(first) == ("FAILED", "75:0") and jobs() == [later, later + 1]
    cluster("scontrol", "release", str(later))
    run.until_step(later, run.reached(first) + 1)
    assert run.steps(later)[0] == run.reached(first) + 1
    login.slurm("cancel", "edited")
    cluster.until(lambda: not cluster.jobs())
