"""Ping the URL of ``alerts.ping_file`` while the hub serves, so that a service elsewhere notices when it stops."""

import asyncio
import logging
import threading

from torchtitan_diloco.config.schema.alerts import AlertsConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.alert_receivers import ping
from torchtitan_diloco.util.runtime import report_only, start_thread

logger = logging.getLogger(__name__)


class Pings:
    """The event loop starts each ping, so a hub with a blocked loop sends none."""

    def __init__(self, config: AlertsConfig) -> None:
        self._config = config
        self._problem = ""

    async def run(self) -> None:
        """Ping after each interval. There is no ping at the start, which would hide a hub that crashes at every start."""
        sending: threading.Thread | None = None
        while True:
            await asyncio.sleep(self._config.ping_interval_s)
            if sending is None or not sending.is_alive():
                # Unlike the loop's executor, a daemon thread does not delay the hub's last save.
                sending = start_thread("ping", self._send, on_failure=report_only)

    def _send(self) -> None:
        problem = ""
        try:
            ping(self._config)
        except UserError as error:
            problem = str(error)
        if problem and problem != self._problem:
            logger.warning("%s", problem)
        elif self._problem and not problem:
            logger.info("the pings arrive again")
        self._problem = problem
