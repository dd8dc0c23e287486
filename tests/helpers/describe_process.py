"""Print this process's attributes as JSON and exit with 3. With ``--child``, also those of a child that does the same."""

import atexit
import json
import os
import signal
import subprocess
import sys

import psutil

if __name__ == "__main__":
    me = psutil.Process()
    facts = {
        "forked": "torch" in sys.modules,
        "arguments": sys.argv[1:],
        "command": list(filter(None, me.cmdline())),
        "word": me.environ().get("WORD"),
        "environment": me.environ() == dict(os.environ),
        "cwd": [os.getcwd(), sys.path[0]],
        "input": sys.stdin.read(),
        "parent": list(filter(None, me.parent().cmdline())),
        "leads_session": os.getsid(0) == me.pid,
        "handlers": [str(signal.getsignal(n)) for n in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1)],
        "blocked": sorted(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
    }
    if "--child" in sys.argv:
        child = subprocess.run([sys.executable, "-m", __spec__.name], stdout=subprocess.PIPE, check=False)
        facts["child"] = json.loads(child.stdout)
    atexit.register(print, "at exit", file=sys.stderr)
    print(json.dumps(facts))
    sys.exit(3)
