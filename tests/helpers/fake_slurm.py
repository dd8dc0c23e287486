"""Fake Slurm commands and a fake Python, for testing ``slurm/island.sbatch`` and the scripts rendered from it.

Each call is logged as a line in ``calls``. srun starts its task locally, once per node. The task's torchrun starts one
rank, which runs the bash snippet in RANK. In that snippet, ``state WORD [REASON [INCARNATION [PHASE [CAUSE]]]]`` writes the
island's state.json. The files ``chain-jobs`` and ``gap-jobs`` have the "ID STATE" of each job of those names.
The supervisor and the compile cache are real, and ``sleep`` is a hundred times as fast.
"""

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

from tests.helpers.timeouts import HANG_S

REPO = Path(__file__).parents[2]
JOB = {
    "SLURM_JOB_ID": "40123",
    "SLURM_JOB_NAME": "trial-island-0",
    "SLURM_JOB_USER": "me",
    "SLURM_JOB_NODELIST": "n[7-8]",
    "SLURM_JOB_NUM_NODES": "2",
    "SLURM_GPUS_ON_NODE": "4",
    "SLURMD_NODENAME": "n7",
}
RUN = """
[job]
name = "trial"
[model]
name = "llama3"
[[data.sources]]
path = "corpus"
[semi_sync]
method = "none"
"""
COMMANDS = {
    "scontrol": """[ "$1 $2" != "show hostnames" ] || printf "${HOSTS-n7\\nn8}"
if [ "$1" = requeue ]; then [ -z "${NO_REQUEUE:-}" ] || exit 1; kill -TERM $PPID; fi
[ "$3" != partition ] || echo "PartitionName=$4 MaxNodes=64 MaxTime=1-00:00:00 MinNodes=0"
[[ $* != *${REFUSED:-nothing}* ]]""",
    "squeue": """
echo "Welcome to trial"; echo "Your quota is nearly full" >&2
[ -z "${NO_QUEUE:-}" ] || exit 1
[[ ${RUNS:-} != *error* ]] || { echo "$RUNS" >&2; exit 1; }
format=${*: -1}
case "$*" in *%E*) printf '40124 singleton(unfulfilled)\\n40130 (null)\\n';; *%A) echo "${RUNS:-}";;
    *'-gap -o '*%T) cat gap-jobs;; *%T) cat chain-jobs;;
    *%x) echo "${EXCLUDED:-}";; *) echo "${END:-}";; esac 2>/dev/null | sed "s/^/${format%%\\%*}/\"""",
    "scancel": '[ "$2" != --signal=URG ] || sed -i s/RUNNING/COMPLETING/ gap-jobs',
    "sleep": 'exec /bin/sleep "0.0$1"',
    "getent": """case $2 in n7*) echo "${N7:-10.0.0.7}  STREAM";; n8*) echo "10.0.0.8  STREAM";; *) exit 2;; esac""",
    "hostname": "echo 10.1.1.1 10.2.2.2",
    "srun": """
while [[ $1 == --* ]]; do [[ $1 != --nodelist=* ]] || list=${1#*=}; shift; done
[[ $1 != true || $list != "${DEAD:-}" ]] || exit 1
[[ $* != *'sleep 20'* ]] || exit 0
id=0
for node in ${list//,/ }; do SLURM_NODEID=$id SLURMD_NODENAME=$node "$@" & tasks+=" $!"; id=$((id + 1)); done
trap 'kill -USR1 $tasks' USR1
trap 'kill -9 $tasks; exit 1' TERM
for task in $tasks; do while kill -0 $task 2>/dev/null; do wait $task; done; wait $task || code=$?; done
exit ${code:-0}""",
    "python": """
case $2 in
    *.decide | *.compile_cache) PYTHONPATH=$REPO exec "$REAL_PYTHON" "$@" ;;
    *.heartbeats) exit ;;
esac
if [ "$3" = preflight ]; then
    [ "$SLURMD_NODENAME" = "${BROKEN:-none}" ] || exit 0
    mkdir -p "$8"; touch "$8/$SLURMD_NODENAME"; exit 75
fi
[ "$SLURM_NODEID" = 0 ] || exit 0
bash -c 'state() {
    printf "{\\n \\"state\\": \\"%s\\",\\n \\"reason\\": \\"%s\\",\\n" "$1" "$2" >"$FOLDER/state.json"
    printf " \\"incarnation\\": \\"%s\\",\\n \\"phase\\": \\"%s\\",\\n \\"cause\\": \\"%s\\"\\n}\\n" \\
        "${3-$TORCHTITAN_DILOCO_INCARNATION}" "$4" "$5" >>"$FOLDER/state.json"; }
saved() { mkdir -p "$FOLDER/checkpoint/step-$1"; touch "$FOLDER/checkpoint/step-$1/complete.json"; }
'"$RANK" & wait $!""",
}


LISTENS = """#!{python} -S
import json, os, pathlib, signal
island = pathlib.Path(os.environ["FOLDER"])
def leave(number, frame):
    (island / "checkpoint" / "step-5").mkdir(parents=True)
    (island / "checkpoint" / "step-5" / "complete.json").touch()
    said = {{"state": "resume", "reason": "warned", "incarnation": os.environ["TORCHTITAN_DILOCO_INCARNATION"]}}
    (island / "state.json").write_text(json.dumps(said, indent=1))
    os._exit(0)
signal.signal(signal.SIGUSR1, leave)
(island / "ready").touch()
while True:
    signal.pause()
"""
"""A rank written in Python, since bash cannot trap signals that were ignored at startup."""


class FakeSlurm:
    """A job of island 0. ``settings`` are environment variables for the fake commands above."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.island = folder / "outputs" / "trial" / "island-0"
        (folder / "trial.toml").write_text(RUN)
        (folder / "bin").mkdir()
        for name, body in COMMANDS.items():
            command = folder / "bin" / name
            line = f'echo "{name} ${{*//$\'\\n\'/ }}" >>"{folder}/calls"'
            command.write_text(f"#!/bin/bash\n{line}\n{body}\n")
            command.chmod(0o755)
        (folder / "bin" / "listens").write_text(LISTENS.format(python=sys.executable))
        (folder / "bin" / "listens").chmod(0o755)

    def start(
        self,
        *arguments: str,
        rank: str = "state done",
        script: str = str(REPO / "slurm" / "island.sbatch"),
        **settings: str,
    ) -> "subprocess.Popen[str]":
        """Start the script as Slurm does."""
        (self.folder / "calls").write_text("")
        return subprocess.Popen(
            ["bash", script, *(arguments or ("trial.toml", "0"))],
            env={
                "PATH": f"{self.folder}/bin:{os.environ['PATH']}",
                "FOLDER": str(self.island),
                "RANK": rank,
                "REPO": str(REPO),
                "REAL_PYTHON": sys.executable,
                "TMPDIR": str(self.folder),
                **JOB,
                **settings,
            },
            cwd=self.folder,
            stderr=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            text=True,
            start_new_session=True,
        )

    def run(self, *arguments: str, rank: str = "state done", **settings: str) -> tuple[int, str]:
        """Run the script and return (exit code, output)."""
        job = self.start(*arguments, rank=rank, **settings)
        said = job.communicate(timeout=HANG_S)[1]
        return job.returncode, said

    def calls(self, command: str) -> list[str]:
        """Arguments of each call."""
        lines = (self.folder / "calls").read_text().splitlines()
        return [line.removeprefix(f"{command} ") for line in lines if line.startswith(f"{command} ")]

    def torchruns(self) -> list[dict[str, str]]:
        """The options of each torchrun."""
        return [options(call.split()) for call in self.calls("python") if "torch.distributed.run" in call]

    def state(self) -> dict[str, str]:
        state: dict[str, str] = json.loads((self.island / "state.json").read_text())
        return state


def options(words: Sequence[str]) -> dict[str, str]:
    """Parse the ``--name value`` pairs of a command line."""
    return {a: b for a, b in pairwise(words) if a.startswith("--")}
