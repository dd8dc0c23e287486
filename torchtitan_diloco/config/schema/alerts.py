"""The TOML section for pushed alerts."""

from dataclasses import dataclass, field
from typing import Annotated

from torchtitan_diloco.config.schema.ranges import SECONDS

QUEUE_S, STARTUP_S = 86400.0, 3600.0


@dataclass(kw_only=True, slots=True)
class AlertsConfig:
    """[alerts]: where the hub or `run` sends alerts (docs/guides/monitoring.md#get-alerts); islands do not use it"""

    webhook_file: str = ""
    """File that holds the URL of a webhook, such as Slack's or Mattermost's. Only its owner may read it."""
    ping_file: str = ""
    """File that holds a URL which `hub serve` or `lighthouse` requests at intervals, so that a service such as
    Healthchecks can report that it is gone. Only its owner may read it."""
    ping_interval_s: Annotated[float, SECONDS] = 60.0
    """Seconds between two requests of that URL."""
    command: list[str] = field(default_factory=list)
    """Program and arguments, run without a shell for each message, which arrives on standard input."""
    ignore: list[str] = field(default_factory=list)
    """Kinds of alert that are not sent."""
    timeout_s: Annotated[float, SECONDS] = 30.0
    """Seconds that the webhook or the command may take before the message is sent again."""
    queue_s: Annotated[float, SECONDS] = QUEUE_S
    """Seconds that an island may wait for its next job before `site_gone` is raised."""
    startup_s: Annotated[float, SECONDS] = STARTUP_S
    """Seconds that a running island may load, compile, save or validate without a step before `site_gone` is raised."""

    @property
    def has_receiver(self) -> bool:
        return bool(self.webhook_file or self.command)
