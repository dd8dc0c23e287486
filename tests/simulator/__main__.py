"""Run a command on eight simulated devices: ``python -m tests.simulator COMMAND ...``."""

import os
import sys

from tests.simulator import build

if problem := build.missing_tool() or (not sys.argv[1:] and __doc__):
    sys.exit(problem)
os.execvpe(sys.argv[1], sys.argv[1:], os.environ | build.environment())
