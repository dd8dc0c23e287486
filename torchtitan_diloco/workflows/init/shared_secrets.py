"""Keep a secret in the shared [slurm] section of a run's file from reaching several sites."""

import re
from collections.abc import Mapping
from typing import Any

from torchtitan_diloco.errors import UserError

COMMAND_KEYS = ("setup", "directives", "publish_directives", "prepare_directives")
"""The keys of [slurm] that hold free text. That of an [[islands]] table replaces the shared one."""

_LITERAL = r"""["']?[^\s"'$`/~.-]"""
"""The beginning of a value that is neither a path nor read when the job runs."""
_NAME = r"(?:token|secret|password|passwd|pass|credentials?|auth|(?:api|access|secret)?[_-]?key)"
_SECRET = re.compile(
    "|".join(
        [
            rf"(?<![a-z]){_NAME}={_LITERAL}",
            rf"--[\w-]*?(?<![a-z]){_NAME}\s+{_LITERAL}",
            rf"://[^\s/:@]*:{_LITERAL}[^\s/@]*@",
            r"""\b(?:login|bearer)\s+["']?\w[\w-]{15}""",
            r"\b(?:hf|ghp|github_pat|glpat)[_-][a-z0-9_]*[a-z0-9]{20}",
        ]
    ),
    re.IGNORECASE,
)


def require_no_shared_secret(document: Mapping[str, Any], islands: list[int]) -> None:
    """Raise UserError if several ``islands`` would get a line of the file that spells out a password, a key or a token."""
    own = {table["id"]: table.get("slurm", {}) for table in document.get("islands", ())}
    for key in COMMAND_KEYS:
        readers = [island for island in islands if key not in own.get(island, {})]
        for index, line in enumerate(document.get("slurm", {}).get(key, ())):
            if len(readers) > 1 and _SECRET.search(line):
                raise UserError(
                    f"slurm.{key}[{index}] spells out a secret, which the folders of islands {readers} would all get; set "
                    f"slurm.{key} in the [[islands]] table of each site that may know it, or read it from a file at the "
                    "site, as in `export HF_TOKEN=$(cat ~/.hf_token)`"
                )
