"""Run a command on eight stub GPUs: ``python -m tests.cuda_stub COMMAND ...``."""

import os
import sys

from tests.cuda_stub import build

if problem := build.missing_tool() or (not sys.argv[1:] and __doc__):
    sys.exit(problem)
variables = build.environment()
variables["PYTHONPATH"] = os.pathsep.join(
    filter(None, [variables["PYTHONPATH"], os.environ.get("PYTHONPATH")])
)
os.execvpe(sys.argv[1], sys.argv[1:], os.environ | variables)
