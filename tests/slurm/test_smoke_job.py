"""One submitted job on a real Slurm."""

import pytest

pytestmark = pytest.mark.ci


def test_a_submitted_job_trains_to_the_last_step(login):
    run = login.run("smoke")
    (job,) = login.submit("smoke", "--training.steps", "6")
    assert run.end_of(job, within_s=400) == ("COMPLETED", "0:0"), run.log(job)
    assert run.steps(job) == [1, 2, 3, 4, 5, 6]
    assert run.state(0)["state"] == "done"
