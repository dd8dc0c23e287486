"""Run the commands of a page of the manual, as written and in the order of the page.

A ``bash`` block runs on one machine. An ``sh`` block needs a cluster, a GPU, a download or another host, and is only
parsed, by tests/unit/test_docs_commands.py. A block whose first line is ``# NAME.toml`` or ``# NAME.py`` is a file that
the reader writes.
"""

import os
import re
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from harness.real_run import offline
from tests.helpers.timeouts import HANG_S

DOCS = Path(__file__).parents[2] / "docs"
PATH = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"


def blocks(page):
    """Return the language and the text of each fenced block of a page, such as "guides/data.md"."""
    return re.findall(r"^```(\w+)\n(.*?)^```$", (DOCS / page).read_text(), flags=re.MULTILINE | re.DOTALL)


def commands(block):
    """Return the commands of a shell block, with continued lines joined."""
    lines = re.sub(r"\s*\\\n\s*", " ", block).splitlines()
    return [line for line in lines if line.strip() and not line.startswith("#")]


@contextmanager
def running(command, folder, **variables):
    """Start a command in the background, and kill it with its children after this context."""
    environment = offline() | {"PATH": PATH} | variables
    process = psutil.Popen(["bash", "-c", f"exec env {command}"], cwd=folder, env=environment)
    try:
        yield process
    finally:
        with suppress(psutil.NoSuchProcess):
            for each in (*process.children(recursive=True), process):
                each.kill()
        process.wait()


class Transcript(dict):
    """The output of each command of a page."""

    def of(self, part):
        """Return the output of the commands that contain `part`."""
        found = [text for command, text in self.items() if part in command]
        assert found, f"no command contains {part!r}"
        return "".join(found)


def follow(page_blocks, folder, environment=None):
    """Write the files and run the bash commands of `page_blocks` in `folder`, and return a Transcript.

    Each command must succeed, unless it has a comment such as ``# exits with 1``.
    """
    environment = offline() | {"PATH": PATH} | (environment or {})
    transcript = Transcript()
    for language, block in page_blocks:
        if name := re.match(r"# ([\w-]+\.(?:toml|py))\n", block):
            (folder / name[1]).write_text(block)
        if language != "bash":
            continue
        for command in commands(block):
            done = subprocess.run(
                ["bash", "-c", command],
                cwd=folder,
                env=environment,
                capture_output=True,
                text=True,
                timeout=HANG_S,
            )
            output = done.stdout + done.stderr
            print(f"$ {command}\n{output}")
            transcript[command] = transcript.get(command, "") + output
            expected = re.search(r"# exits with (\d+)", command)
            assert done.returncode == (int(expected[1]) if expected else 0), command
    return transcript
