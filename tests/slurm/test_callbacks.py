"""A callback in a job on a real Slurm."""

from torchtitan_diloco import api


def test_a_callback_in_the_submit_folder_gets_every_event_of_the_job(login):
    (login.folder / "hooks.py").write_text(
        "def record(event):\n    with open('seen', 'a') as file:\n        print(event['event'], file=file)"
    )
    run = login.run("hooked")
    (job,) = login.submit("hooked", "--training.steps", "6", "--job.callbacks", "hooks:record")
    assert run.end_of(job, within_s=400) == ("COMPLETED", "0:0"), run.log(job)
    events = api.Run(login.folder / "outputs" / "hooked").events()
    assert (login.folder / "seen").read_text().split() == [
        event["event"] for event in events if event["event"] != "job"
    ]
