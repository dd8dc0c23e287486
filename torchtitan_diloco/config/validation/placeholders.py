"""Find the placeholders of `init`, the recipes and the guides that are still in a run's file."""

import re
from collections.abc import Iterator

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import Finding

_HOST = re.compile(r"(?<=//)[\w.-]+\.example\.org(?![\w.-])")
"""RFC 2606 reserves this domain for examples."""
_ACCOUNT = re.compile(r"^YOUR_ACCOUNT$")
_FOLDER = re.compile(r"/YOUR/SCRATCH\b")


def placeholder_warnings(config: RunConfig) -> Iterator[Finding]:
    """Yield a warning for each placeholder in one island's settings. A job would notice most only after its queue."""
    spools = [mirror.remote for mirror in config.hub.mirrors]
    for key, values, pattern, wanted in (
        ("lighthouse.address", [config.lighthouse.address], _HOST, "the Lighthouse's host"),
        ("transport.urls", config.transport.urls, _HOST, "the hub's host"),
        ("slurm.account", [config.slurm.account], _ACCOUNT, "your account at each site"),
        ("transport.dir", [config.transport.dir], _FOLDER, "a folder at the site"),
        ("hub.mirrors", spools, _FOLDER, "a folder at the site"),
    ):
        for found in filter(None, map(pattern.search, values)):
            yield Finding(f"{key}: {found[0]} is a placeholder", f"replace it with {wanted}")
