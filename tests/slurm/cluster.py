"""A real Slurm on this machine: controller, munge and a slurmd for each of some virtual nodes, in one folder.

The nodes' names are addresses of the loopback, so that they resolve without an entry in /etc/hosts. To look around in one:
``python -m tests.slurm.cluster FOLDER``, then ``SLURM_CONF=FOLDER/slurm.conf squeue`` in another shell.
"""

import contextlib
import itertools
import os
import pwd
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import psutil

from harness.ports import free_port
from tests.slurm.ordinary_user import DEFAULTS, USER, reading_everything, write_banners
from torchtitan_diloco.util.process import die_with_parent

DAEMONS = ("munged", "mungekey", "slurmctld", "slurmd", "srun")
FAKETIME = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)

CONF = """\
ClusterName=trial
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={port}
# Jobs derive a port from their number, and several clusters share this machine.
FirstJobId={port}
SlurmUser={user}
SlurmdUser={user}
AuthType=auth/munge
CredType=cred/munge
# A requeued job waits for as long as its credential lives, and a second; 5 is the least.
AuthInfo=socket={folder}/munge.socket,cred_expire=5
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool/%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd.%n.pid
SlurmctldLogFile={folder}/slurmctld.log
SlurmdLogFile={folder}/slurmd.%n.log
# Needs neither cgroups nor a database.
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
AccountingStorageType=accounting_storage/none
MpiDefault=none
MailProg=/bin/true
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
SchedulerParameters=batch_sched_delay=1,sched_interval=1,bf_interval=1
KillWait={kill_wait}
ReturnToService=2
SlurmdTimeout={slurmd_timeout}
MessageTimeout={message_timeout}
SlurmdParameters=config_overrides
Epilog={folder}/epilog
{nodes}
"""
NODE = "CPUs=2 SocketsPerBoard=1 CoresPerSocket=2 RealMemory=4096"
PARTITION = "PartitionName=batch Nodes=ALL Default=YES MaxTime=UNLIMITED DefaultTime=10 Hidden=YES"
EPILOG = """#!/bin/sh
/bin/sleep 2
while [ -e {folder}/hold-epilog ]; do /bin/sleep 0.2; done
"""
"""A job is completing for two seconds, and for as long as a test keeps that file."""


def missing() -> str:
    """Why there can be no cluster here; "" if there can."""
    absent = [name for name in DAEMONS if shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin") is None]
    if absent:
        return f"no Slurm here ({', '.join(absent)} not found): apt-get install slurmctld slurmd slurm-client munge"
    if os.getuid() != 0:
        return "Slurm's daemons are started as root only"
    return "" if reading_everything() else "setpriv cannot let an ordinary user read the checkout here"


class Cluster:
    """A running Slurm. speed: how much faster than the true clock the controller's runs, and with it all time limits.

    node: what a node has; partitions: of slurm.conf. inside: makes a command one that runs in the cluster's own network.
    dynamic: the first node by name registers itself, which makes it the last one in Slurm's own order.
    size: the number of nodes. Calling the cluster runs a command as its administrator.
    """

    def __init__(
        self,
        folder: Path,
        *,
        speed: int = 1,
        kill_wait: int = 5,
        slurmd_timeout: int = 300,
        node: str = NODE,
        partitions: str = PARTITION,
        inside: Callable[[Sequence[str]], Sequence[str]] = list,
        dynamic: bool = False,
        size: int = 2,
    ) -> None:
        self.folder = folder
        self.conf = folder / "slurm.conf"
        self.inside = inside
        self.speed = speed
        self._daemons: dict[str, subprocess.Popen[bytes]] = {}
        port, *ports = (free_port() for _ in range(1 + size))
        self.nodes = [f"127.77.{port % 256}.{11 + i}" for i in range(size)]
        nodes = [f"NodeName={node} Port={port}" for node, port in zip(self.nodes, ports, strict=True)]
        self._registration = {self.nodes[0]: ("-Z", "--conf", node)} if dynamic else {}
        if dynamic:
            nodes[0] = f"MaxNodeCount=4\nTreeWidth=65533\nSlurmdPort={ports[0]}"
        for name in ("state", "spool"):
            (folder / name).mkdir(parents=True)
        write_banners(folder / "bin")
        (folder / "epilog").write_text(EPILOG.format(folder=folder))
        (folder / "epilog").chmod(0o755)
        self.conf.write_text(
            CONF.format(
                host=socket.gethostname().partition(".")[0],
                port=port,
                user=pwd.getpwuid(os.getuid()).pw_name,
                folder=folder,
                kill_wait=kill_wait,
                slurmd_timeout=slurmd_timeout,
                message_timeout=60 if speed > 1 else 10,
                nodes="\n".join([f"NodeName=DEFAULT {node}", *nodes, partitions]),
            )
        )
        if "gpu:8" in node:  # whose devices are files here
            (folder / "gres.conf").write_text(f"Name=gpu File={folder}/gpu[0-7]\n")
            for number in range(8):
                (folder / f"gpu{number}").touch()
        subprocess.run(["mungekey", "--create", f"--keyfile={folder / 'munge.key'}"], check=True)
        try:
            self.start()
        except BaseException:
            self.stop()
            raise

    def start(self) -> None:
        """All of it; what Slurm knew when it was stopped it knows again."""
        munge = {
            "socket": "munge.socket",
            "pid-file": "munge.pid",
            "log-file": "munge.log",
            "seed-file": "seed",
        }
        places = [f"--{option}={self.folder / name}" for option, name in munge.items()]
        key = f"--key-file={self.folder / 'munge.key'}"
        (self.folder / "munge.socket").unlink(missing_ok=True)
        self._daemon("munged", "munged", "--foreground", "--force", key, *places)
        self.until((self.folder / "munge.socket").exists)
        clock = {"LD_PRELOAD": str(FAKETIME), "FAKETIME": f"+0 x{self.speed}"} if self.speed > 1 else {}
        self._daemon("slurmctld", "slurmctld", "-D", "-f", str(self.conf), **clock)
        for node in self.nodes:
            self.start_node(node)
        self.until(lambda: all(self.state(node) in ("IDLE", "MIXED", "ALLOCATED") for node in self.nodes), 20)

    def start_node(self, node: str) -> None:
        """Its slurmd, after `kill_node` or `stop`."""
        (self.folder / "spool" / node).mkdir(exist_ok=True)
        options = ("-D", "-f", str(self.conf), "-N", node, *self._registration.get(node, ()))
        self._daemon(node, "slurmd", *options, prefix=reading_everything())

    def kill_node(self, node: str) -> None:
        """kill -9 of its slurmd. What runs there lives on, out of Slurm's reach."""
        self._daemons[node].kill()
        self._daemons[node].wait()

    def step_daemons(self, node: str) -> list[psutil.Process]:
        """Return the slurmstepd processes of a node. Its log identifies them, since other clusters use the same job ids."""
        log, found = str(self.folder / f"slurmd.{node}.log"), []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                if process.name() == "slurmstepd" and any(file.path == log for file in process.open_files()):
                    found.append(process)
        return found

    def power_off(self, node: str) -> None:
        """Kill a node's slurmd and everything that runs there."""
        self.kill_node(node)
        doomed = []
        for process in self.step_daemons(node):
            with contextlib.suppress(psutil.Error):
                doomed += [process, *process.children(recursive=True)]
        # All processes stop before any dies. Otherwise, the child that srun forks could cancel srun's steps on other nodes.
        # Children die first, since the kernel wakes the stopped processes of a group that has lost its parent.
        for number, process in itertools.product((signal.SIGSTOP, signal.SIGKILL), reversed(doomed)):
            with contextlib.suppress(psutil.Error):
                process.send_signal(number)

    def state(self, node: str) -> str:
        """Of a node, as `scontrol` has it: with a * while it does not answer."""
        found = re.search(r"State=(\S+)", self("scontrol", "-o", "show", "node", node, check=False))
        return re.sub(r"\+DYNAMIC\w*", "", found[1]) if found else ""

    def _daemon(self, name: str, *command: str, prefix: Sequence[str] = (), **environment: str) -> None:
        with open(self.folder / f"{command[0]}.out", "ab") as out:
            self._daemons[name] = subprocess.Popen(
                self.inside([*prefix, *command]),
                env={"PATH": f"{os.environ['PATH']}:/usr/sbin", **environment},
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                preexec_fn=die_with_parent,
            )

    @property
    def environment(self) -> dict[str, str]:
        """Of the administrator's shell on its login node."""
        kept = {k: v for k, v in os.environ.items() if not k.startswith(("SLURM", "SBATCH", "SRUN"))}
        return {**kept, "SLURM_CONF": str(self.conf)}

    def user_variables(self, home: Path, path: str) -> dict[str, str]:
        """Return what the ordinary user's login sets. ``path`` is the PATH without the site's own commands."""
        return {
            **DEFAULTS,
            "SLURM_CONF": str(self.conf),
            "PATH": f"{self.folder / 'bin'}:{path}",
            "HOME": str(home),
            "XDG_CONFIG_HOME": str(home / ".config"),
            "XDG_CACHE_HOME": str(home / ".cache"),
            "TORCHINDUCTOR_CACHE_DIR": str(home / ".cache" / "inductor"),
            "USER": USER.pw_name,
            "LOGNAME": USER.pw_name,
        }

    def __call__(self, *command: str, check: bool = True) -> str:
        """What a command on its login node prints; fails with all that it says."""
        done = subprocess.run(
            self.inside(command),
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert not check or done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
        return done.stdout

    def until(self, holds: Callable[[], object], within_s: float = 60) -> None:
        deadline = time.monotonic() + within_s
        while not holds():
            if time.monotonic() > deadline:
                logs = "\n".join(f"{p}:\n{p.read_text()[-1500:]}" for p in self.folder.glob("*.log"))
                raise AssertionError(
                    f"did not come true within {within_s} s\n{self('squeue', check=False)}\n{logs}"
                )
            time.sleep(0.2)  # two cores are all that there is, and most of these ask Slurm

    def jobs(self) -> dict[int, str]:
        """Job id -> state, of those that have not ended."""
        rows = (line.split() for line in self("squeue", "-h", "-o", "%A %T").splitlines())
        return {int(job): state for job, state in rows}

    def job(self, job: int) -> dict[str, str]:
        """What `scontrol show job` says."""
        words = self("scontrol", "-o", "show", "job", str(job)).split()
        return dict(word.split("=", 1) for word in words if "=" in word)

    def stop(self) -> None:
        """As a power cut does: nothing of it is left running, jobs included, and nobody hears of their end."""
        for daemon in self._daemons.values():
            daemon.kill()
        for is_its in (self._looks_after_a_job, self._is_of_a_job):
            for process in psutil.process_iter():
                with contextlib.suppress(psutil.Error):
                    if is_its(process):
                        process.kill()
        for daemon in self._daemons.values():
            daemon.wait()

    def _looks_after_a_job(self, process: psutil.Process) -> bool:
        return process.name() == "slurmstepd" and any(
            Path(file.path).is_relative_to(self.folder) for file in process.open_files()
        )

    def _is_of_a_job(self, process: psutil.Process) -> bool:
        return process.environ().get("SLURM_CONF") == str(self.conf)


def main(arguments: Sequence[str]) -> None:
    cluster = Cluster(Path(arguments[0]).absolute())
    try:
        print(f"export SLURM_CONF={cluster.conf}  # Ctrl-C ends it", flush=True)
        while True:
            time.sleep(60)
    except KeyboardInterrupt:
        cluster.stop()


if __name__ == "__main__":
    main(sys.argv[1:])
