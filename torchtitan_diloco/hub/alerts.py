"""Push the alerts that the hub sees, without holding up its event loop."""

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

from torchtitan_diloco.config.schema.alerts import AlertsConfig
from torchtitan_diloco.hub.storage.store import Fenced
from torchtitan_diloco.net.alerts import AlertPush
from torchtitan_diloco.observe.summary.model import Run
from torchtitan_diloco.observe.views.alerts import Alert
from torchtitan_diloco.store.folder import HubPaths

logger = logging.getLogger(__name__)

CHECK_S = 2.0


class HubAlerts:
    """Follows the run that ``read`` returns."""

    def __init__(self, config: AlertsConfig, name: str, folder: Path | None, read: Callable[[], Run]) -> None:
        self._push, self._read = AlertPush(config, name, folder and HubPaths(folder).alerts), read
        self._has_failed = False

    async def follow(self) -> None:
        while True:
            try:
                await asyncio.to_thread(self._push.observe, self._read())
                self._has_failed = False
            except Exception:  # one odd report must not end the alerts for the rest of the run
                if not self._has_failed:
                    logger.exception("the run's alerts cannot be determined")
                self._has_failed = True
            await asyncio.sleep(CHECK_S)

    def close(self, fault: BaseException | None) -> None:
        """Send the last messages, after the event loop has ended. ``fault`` is the error that stops the hub, if any."""
        if isinstance(fault, Fenced):  # the folder and its queues belong to the other hub
            self._push.close(0.0)
            return
        # The next hub raises the same kind, so one that fails at every start sends a single message.
        self._push.observe(
            self._read(), [Alert("hub_crashed", f"the hub has stopped: {fault}")] if fault else []
        )
        self._push.close()
