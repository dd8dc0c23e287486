"""A launch request for settings that no file holds."""

from pathlib import Path

from torchtitan_diloco.config.resolved import Resolved
from torchtitan_diloco.config.schema.fields import keys
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.errors import DEFAULT
from torchtitan_diloco.workflows.run.launch import Request


def request_for(config: RunConfig, *, fresh: bool = False) -> Request:
    resolved = Resolved(config, dict.fromkeys(keys(), DEFAULT), Path("config.toml"), [])
    return Request(config=config, ranks={0: 1}, max_restarts=0, fresh=fresh, resolved=resolved)
