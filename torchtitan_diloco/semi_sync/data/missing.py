"""Keep an island from training on another mixture than the run's, because it lacks a source."""

from collections.abc import Mapping

from torchtitan_diloco.data.reading.listed import REMEDY, missing_sources
from torchtitan_diloco.outer.history.sources import added_sources
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.live_config import LiveConfig
from torchtitan_diloco.store.events import MISSING_SOURCE


class SourceWatch:
    """Raises an alert while a later stage needs a source that the island lacks, and drains it once the run reads that.

    Only the gateway's training thread uses it. The other ranks learn of a drain before their next step.
    """

    def __init__(self, setup: Setup, live_config: LiveConfig) -> None:
        self._setup = setup
        self._live_config = live_config
        self._alert = ""
        self._passed: object = None  # what the last check without a finding has seen

    def check(self, slot: int, inherited: int) -> None:
        """Call before the steps that lead up to ``slot``. ``inherited`` are the tokens that a branch has begun with."""
        if not self._setup.sources:
            return
        weights = self._live_config.weights(slot)
        seen = self._live_config.agreed, weights, inherited
        if seen == self._passed:
            return
        self._passed = None
        missing = self._missing(weights)
        if missing and not self._is_dropped():
            message = (
                f"it has stopped, because the run gives weight to a source that it lacks: {missing}; {REMEDY}"
            )
            self._report(message)
            self._setup.drain.request(message, MISSING_SOURCE)
            return
        for at_tokens, later in self._live_config.later_weights(inherited).items():
            if missing := self._missing(later):
                self._report(f"it will stop at the stage at {at_tokens:,} tokens: {missing}; {REMEDY}")
                return
        self._report("")
        self._passed = None if missing else seen

    def _is_dropped(self) -> bool:
        """Whether the user has asked here for weights without the missing sources. Only training can get them adopted."""
        requested = self._live_config.requested_weights()
        return requested is not None and not self._missing(requested)

    def _missing(self, weights: Mapping[str, float]) -> str:
        listed = self._setup.sources
        if not self._setup.settings.get("data.shared"):  # the weights may be those of other islands' sources
            weights = {source.name: weights.get(source.name, 0.0) for source in listed}
        return ", and ".join(missing_sources(weights, listed, added_sources(self._live_config.agreed)))

    def _report(self, message: str) -> None:
        if message != self._alert:
            self._alert = message
            self._setup.trace.alert(MISSING_SOURCE, message)
