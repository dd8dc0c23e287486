"""Warnings about settings that raised a small model's held-out loss (benchmarks/figures.md)."""

from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import Finding

HARMFUL_MOMENTUM = ((5, 0.8), (20, 0.9))
"""Pairs of a sync interval and the lowest outer momentum that was harmful at it, with two islands."""

STUDIED_LR = 0.7
"""The outer learning rate of those measurements."""

HARMFUL_AT_LOW_LR = (20, 0.9)
"""The pair that was also harmful at rates down to 0.2, with the mean and with RDA. A lower rate does not compensate."""

GOSSIP_MOMENTUM = 0.8
"""The outer momentum at which that rate was harmful to gossip without Mix2."""

ADAPTIVE_MOMENTUM = 0.7
"""Above this, three equal islands have a momentum of more than 0.9 under the adaptive outer step."""

LONG_INTERVAL = 60
"""The sync interval at which three unequal islands were no faster than the fastest one alone."""


def interval_notes(config: RunConfig) -> list[Finding]:
    """Note a sync interval at which added sites are unlikely to speed up the run."""
    sync = config.semi_sync
    islands = max(sync.num_islands, len(config.islands))
    if not sync.traits.outer_loop or islands == 1 or sync.sync_every < LONG_INTERVAL:
        return []
    return [
        Finding(
            f"semi_sync.sync_every = {sync.sync_every}: added sites may not speed up this run; with a sync every "
            f"{LONG_INTERVAL} steps, three islands trained a small model no faster than the largest one alone",
            "use 20, or the shortest interval that `plan` finds for your links "
            "(see docs/guides/methods.md#settings-to-start-with)",
            severity="note",
        )
    ]


def tuning_notes(config: SemiSyncConfig) -> list[Finding]:
    """Warn about too much outer momentum or too high a rate. The evidence covers outer SGD on the mean and on RDA."""
    outer, traits = config.outer, config.traits
    if outer.adaptive and config.merge.method == "rda":
        return [
            Finding(
                'semi_sync.merge.method = "rda" raised a small model\'s held-out loss under semi_sync.outer.adaptive',
                'use "mean" (see docs/guides/outer-step.md#the-adaptive-outer-step)',
                severity="note",
            )
        ]
    if outer.adaptive and outer.momentum > ADAPTIVE_MOMENTUM:
        return [
            Finding(
                f"semi_sync.outer.momentum = {outer.momentum:g} is high for semi_sync.outer.adaptive, which raises it "
                "further for several islands",
                "remove it and semi_sync.outer.lr to get the adaptive outer step's defaults "
                "(see docs/guides/outer-step.md#the-adaptive-outer-step)",
                severity="note",
            )
        ]
    if not traits.outer_loop or traits.plain_average or config.num_islands == 1:
        return []
    studied = outer.name == "sgd" and config.merge.method == "mean" and outer.lr >= STUDIED_LR
    harmful = [*HARMFUL_MOMENTUM] if studied else []
    if outer.name == "sgd" and config.merge.method in ("mean", "rda") and not traits.gossip:
        harmful.append(HARMFUL_AT_LOW_LR)
    if any(config.sync_every <= h and outer.momentum >= m for h, m in harmful):
        return [
            Finding(
                f"semi_sync.outer.momentum = {outer.momentum:g} is high for semi_sync.sync_every = {config.sync_every}: "
                "such settings raised a small model's held-out loss",
                "try 0.5 with semi_sync.outer.lr = 0.7, "
                "or sync less often (see docs/guides/methods.md#settings-to-start-with)",
                severity="note",
            )
        ]
    if studied and traits.gossip and config.gossip.mix2 == "none" and outer.momentum >= GOSSIP_MOMENTUM:
        return [
            Finding(
                f'semi_sync.outer.lr = {outer.lr:g} is high for semi_sync.gossip.mix2 = "none": '
                "such settings raised a small model's held-out loss",
                "try 0.5 (see docs/guides/methods.md#settings-to-start-with)",
                severity="note",
            )
        ]
    return []
