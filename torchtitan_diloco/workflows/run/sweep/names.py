"""Name the runs of a sweep after their settings, and find those that it has trained before."""

import hashlib
import re
from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import fields, replace
from pathlib import Path

from torchtitan_diloco.config.defaults import can_keep_pace
from torchtitan_diloco.config.resolved import shown
from torchtitan_diloco.config.schema.diloco import BY_TOKENS
from torchtitan_diloco.config.schema.fields import get, keys, options, put
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.errors import DEFAULT, DEFAULT_OF_EDITION
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.registry import is_option
from torchtitan_diloco.store.migrations.sweeps import edition_2, run_without_inputs, settings_before_1_0
from torchtitan_diloco.workflows.run.launch import DEVICE_DEFAULTS, Request
from torchtitan_diloco.workflows.run.sweep.grid import FOLDER_KEYS
from torchtitan_diloco.workflows.run.sweep.trials import Trial


class RunNames:
    """Names each run after the digests of its settings and its ``Inputs``, so that it is reused only if both are equal.

    Attributes:
        outdated: The stored runs that ``name`` has passed over, because their inputs were different.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._known = {path.name.rpartition("-")[2]: path for path in sorted(folder.glob("*-seed*-*"))}
        self.has_runs = bool(self._known)
        self.outdated: set[Path] = set()

    def began_before_1_0(self, request: Request) -> bool:
        """Return whether a release before 1.0 has started the run with these settings."""
        return _earlier_digest(request) in self._known

    def name(self, trial: Trial) -> str:
        """Return the name of an equal run, even if another point started it, or else a new one."""
        settings = (_earlier_digest(trial.request), settings_digest(trial.request))
        key = ".".join(filter(None, (settings[-1], trial.inputs.digest)))
        if key not in self._known:
            changed_at = trial.inputs.changed_at if trial.inputs.digest else None
            if stored := run_without_inputs(self._known, settings, changed_at):
                return stored.name
            self.outdated |= {
                path for each, path in self._known.items() if each.partition(".")[0] in settings
            }
        stem = re.sub(r"[^A-Za-z0-9_.=+-]+", "_", trial.point.label).lstrip(".-")[:120]
        return self._known.setdefault(key, self._folder / f"{stem}-seed{trial.seed}-{key}").name


def settings_digest(request: Request) -> str:
    """Hash the settings that differ from their defaults, so that a version with more keys finds the same runs."""
    return _digest(_changed_settings(request), request)


def _changed_settings(request: Request) -> dict[str, str]:
    default, ignored = RunConfig(), (*FOLDER_KEYS, "job.description", "job.callbacks")
    explicit = set(DEVICE_DEFAULTS) - request.defaulted
    return {
        key: shown(get(request.config, key))
        for key in (*keys(), *options(request.config))
        if key in explicit
        or is_option(key)
        or (key not in ignored and get(request.config, key) != get(default, key))
    }


def _digest(settings: Mapping[str, str], request: Request) -> str:
    lines = sorted(f"{key} = {text}" for key, text in settings.items())
    return hashlib.sha256(repr((lines, request.ranks)).encode()).hexdigest()[:12]


def _earlier_digest(request: Request) -> str:
    origins = request.resolved.origins
    defaulted = {key for key in origins if origins[key] in (DEFAULT, DEFAULT_OF_EDITION)}
    sources = []
    for source in request.config.data.sources:
        changed = [f.name for f in fields(source) if f.name == "bos" or getattr(source, f.name) != f.default]
        sources.append({name: shown(getattr(source, name)) for name in changed})
    config = request.config
    settings = settings_before_1_0(
        _changed_settings(request), sources, defaulted, config.job.edition, config.semi_sync.sync_every
    )
    return _digest(settings, request)


def _as_edition_2(trial: Trial) -> Trial:
    """Return the trial with the defaults that 0.9.0 gave a file with ``job.edition = 2``."""
    config = deepcopy(trial.request.config)
    sync = config.semi_sync
    earlier = edition_2(
        is_adaptive=sync.outer.adaptive, is_gossip=sync.traits.gossip, keeps_pace=can_keep_pace(config)
    )
    for key in earlier.keys() & trial.request.defaulted:
        put(config, key, earlier[key])
    for source in config.data.sources:
        source.weight = 1.0 if source.weight == BY_TOKENS else source.weight
        source.format = source.format or "auto"
    return replace(trial, request=replace(trial.request, config=config))


def with_defaults_of_sweep(
    trials: list[Trial], names: RunNames, in_edition_1: Callable[[], list[Trial]]
) -> list[Trial]:
    """Return the trials with the defaults that the stored runs began with, since they could not be compared otherwise.

    A sweep stores no defaults, so this tries those of the editions before 1.0, and looks for the names that they give.
    """
    if not names.has_runs:
        return trials
    if all("job.edition" in trial.request.defaulted for trial in trials):
        try:
            begun = candidates = in_edition_1()
        except UserError:  # the file needs today's defaults, so no such run can exist
            return trials
    else:
        begun = list(map(_as_edition_2, trials))
        candidates = [trial for trial in begun if trial.request.config.job.edition == 2]
    return begun if any(names.began_before_1_0(trial.request) for trial in candidates) else trials
