"""The hub's work in one sync interval. The disk's speed is not modelled; `preflight --hub` measures it.

The constants are fitted to ``benchmarks.hub_cost_per_parameter`` with int4 and RDA, at 144M and 577M parameters.
The values for other codecs are rough.
"""

from typing import NamedTuple

from torchtitan_diloco.config.validation.codec import SPARSE
from torchtitan_diloco.outer.merge.cost import TILE_THREADS
from torchtitan_diloco.workflows.plan import resources
from torchtitan_diloco.workflows.plan.links import fragment_count, payload_bytes
from torchtitan_diloco.workflows.plan.merging import merge_cost
from torchtitan_diloco.workflows.plan.scenario import Scenario

SUM_S, STEP_S = 0.2e-9, 2.8e-9
"""Seconds per parameter to add one island's delta, and to encode the result and take the outer step."""
PLAIN_SUM_S, SPARSE_SUM_S, SPARSE_ENCODE_S = 0.7e-9, 1.0e-9, 10e-9
"""The same for one island's delta without block scales, and the additional time to select a sparse result."""
TRANSFER_S, LOOP_S = 1.4e-9, 0.3e-9
"""Seconds per byte of payload in the threads that encrypt and verify it, and on the event loop."""
LOG_S, SAVE_S = 1.7e-9, 0.5e-9
"""Seconds of CPU time per byte of the result log, and of a save."""
CONTROL_S = 10e-3
"""Seconds per slot and island that do not depend on the model's size."""


class HubLoad(NamedTuple):
    """Seconds of CPU time and bytes, per sync interval.

    Attributes:
        merge_s: For the mean, the result's encoding and the outer step. ``merge_cost`` has the other rules.
        transferred, logged, saved: The bytes of uploads and downloads, of the result log, and of saves.
    """

    merge_s: float = 0.0
    rule_s: float = 0.0
    control_s: float = 0.0
    transferred: float = 0.0
    logged: float = 0.0
    saved: float = 0.0

    @property
    def core_s(self) -> float:
        """The CPU time on all threads together."""
        return self.merge_s + self.rule_s + self.other_s()

    def other_s(self, transfer_s: float = TRANSFER_S + LOOP_S, save_s: float = SAVE_S) -> float:
        """The CPU time of everything but merges, given the seconds per byte of a transfer and of a save."""
        return self.control_s + self.transferred * transfer_s + self.logged * LOG_S + self.saved * save_s


def hub_load(scenario: Scenario, interval_s: float) -> HubLoad:
    """Return the load if every island contributes to every slot. It is zero unless a hub merges."""
    config, sync, parameters = scenario.config, scenario.config.semi_sync, scenario.parameters
    if not resources.has_hub(config) or sync.traits.gossip:
        return HubLoad()
    (up, down), wire, islands = payload_bytes(sync), sync.codec.wire, len(scenario.islands)
    sum_s = SUM_S if wire in ("int8", "int4", "fp4_e3m0") else SPARSE_SUM_S if wire in SPARSE else PLAIN_SUM_S
    step_s = STEP_S + SPARSE_ENCODE_S * (wire in SPARSE and sync.codec.result == "wire")
    saves = 1 / config.hub.save_every
    if every_s := config.hub.save_interval_s:  # or when the unsaved results fill half the log
        saves = min(1, max(interval_s / every_s, down / (4 * config.hub.result_log_size)))
    return HubLoad(
        merge_s=parameters * (islands * sum_s + step_s),
        rule_s=merge_cost(scenario).core_s,
        control_s=fragment_count(sync) * islands * CONTROL_S,
        transferred=parameters * islands * (up + down),
        logged=parameters * down,
        saved=saves * resources.hub_disk(config, parameters)["outer state"],
    )


def tile_threads(scenario: Scenario) -> int:
    return min(scenario.merge_threads, TILE_THREADS)


def transfer_rate(scenario: Scenario) -> float:
    """Return the bytes per second that the hub's cores can receive or send."""
    return min(scenario.merge_threads / (TRANSFER_S + LOOP_S), 1 / LOOP_S)
