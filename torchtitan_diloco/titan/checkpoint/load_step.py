"""Tell the user when ``checkpoint.load_step`` has had no effect."""

from torchtitan_diloco.semi_sync.base import SemiSync
from torchtitan_diloco.store.events import Trace

ALERT = "load_step"


class LoadStepCheck:
    """Watches the join and the first step, in which some methods heal.

    Args:
        asked: The setting; -1 if it is absent.
        is_loaded: Whether this incarnation has loaded that step, rather than an earlier one having done so.
        interval: Steps that a resume may repeat, because they were not merged.
    """

    def __init__(self, trace: Trace, method: SemiSync, asked: int, is_loaded: bool, interval: int) -> None:
        self._trace, self._method, self._interval = trace, method, interval
        self._asked, self._is_loaded = asked, is_loaded
        self._is_watching, self._has_notice = asked >= 0, False

    def joined(self, step: int) -> None:
        if self._is_watching and not (self._is_loaded and -self._interval <= step - self._asked <= 1):
            self._report(step)

    def trained(self, step: int) -> None:
        if self._has_notice:  # every job of a chain has the setting, so this is no lasting alert
            self._trace.alert(ALERT, "")
            self._has_notice = False
        self.joined(step - 1)
        self._is_watching = False

    def _report(self, step: int) -> None:
        asked, rollbacks = self._asked, self._method.rollbacks
        is_followed = bool(rollbacks) and abs(rollbacks[-1].step - self._method.progress(asked)) <= 1
        self._is_watching, self._has_notice = False, is_followed or not self._is_loaded
        what = "applies once, and was applied before" if self._has_notice else "did not take effect"
        self._trace.alert(
            ALERT,
            f"checkpoint.load_step = {asked} {what}: the island continues from step {step}; to return the whole run "
            f'to step {asked} now, use `torchtitan-diloco rollback`, or with method "sync" or "gossip", set '
            "checkpoint.load_step on all islands",
        )
