"""The settings with which the published figures were measured, where they are not the defaults.

A benchmark applies these first, and then its arm's own settings. Change one only together with the figures.
"""

from harness.settings import Settings

FIXED_STEP: Settings = {
    "semi_sync.outer.adaptive": False,
    "semi_sync.outer.lr": 0.7,
    "semi_sync.outer.momentum": 0.9,
}
"""The outer step of DiLoCo (arXiv 2311.08105), which TorchTitan's torchft experiment has too."""

PUBLISHED_DILOCO: Settings = FIXED_STEP | {
    "semi_sync.codec.wire": "fp32",
    "semi_sync.apply": "overwrite",
    "semi_sync.keep_pace": False,
    "semi_sync.found": "wait_all",
    "semi_sync.decoupled.max_staleness": 8,
    "data.assignment": "shards",
    "island.rewarm_steps": "none",
}
"""DiLoCo as published: a fixed outer step, float32, results that overwrite, a joint start and fixed shards.

An island that joins through a Lighthouse has no warm-up.
"""

LIGHT_ADAPTIVE_STEP: Settings = {
    "semi_sync.outer.adaptive": True,
    "semi_sync.outer.lr": 0.8,
    "semi_sync.outer.momentum": 0.3,
    "semi_sync.outer.fade_ratio": 0.2,
}
"""The adaptive outer step with less momentum and a shorter fade than by default."""

BARE_TRAINER: Settings = {
    "validation.enable": False,
    "milestones.interval": 0,
    "checkpoint.async_mode": "disabled",
    "checkpoint.keep_latest_k": 10,
    "island.gateways": 1,
    "island.unmerged_timeout_s": 0.0,
}
"""No work beside training, syncs and blocking saves, and no exit of an island that is not merged."""

SMALL_HUB: Settings = {"hub.save_interval_s": 0.0, "hub.result_log_size": 1.0}
"""A hub that saves by its count of slots instead of hourly, and keeps a short log of results."""

SHORT_TIMEOUTS: Settings = {
    "lighthouse.heartbeat_timeout_s": 5.0,
    "hub.heartbeat_timeout_s": 5.0,
    "transport.exchange_timeout_s": 90.0,
    "lighthouse.patience_s": 600.0,
}
"""For islands on one machine. The defaults allow for the stalls of a cluster, so they notice a fault later."""

LOCAL_RUN: Settings = PUBLISHED_DILOCO | BARE_TRAINER | SMALL_HUB | SHORT_TIMEOUTS
"""All of that, for a benchmark that starts real trainers."""
