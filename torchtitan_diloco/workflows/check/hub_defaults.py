"""Ask the hub for the defaults of its run, so that a command at a new site reads the file as the job will."""

import os
from contextlib import suppress
from dataclasses import replace

from torchtitan_diloco.config.load import Resolved, load_again
from torchtitan_diloco.config.parsing.reader import island_configs
from torchtitan_diloco.config.run_defaults import DefaultsSource, RunDefaults
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.warnings import placeholder_warnings
from torchtitan_diloco.errors import UserError


def can_ask(config: RunConfig) -> bool:
    """Return whether this machine has the address of the run's hub, and an island's token for it."""
    transport = config.transport
    is_placeholder = any(each.key == "transport.urls" for each in placeholder_warnings(config))
    has_address = transport.urls and not is_placeholder
    return bool(transport.traits.hub_http and has_address and os.path.isfile(transport.token_file))


def with_defaults_of_hub(resolved: Resolved, *, needs_token: bool = True) -> Resolved:
    """Return the file with the hub's defaults, if nothing on this machine has the run's. Raises ConfigError.

    Args:
        needs_token: False also asks a hub for which the file names no token.
    """
    config = next(filter(can_ask, island_configs(resolved.config)), None)
    if not needs_token and resolved.config.transport.traits.hub_http and resolved.config.transport.urls:
        config = config or resolved.config
    if config is None or resolved.defaults.source is DefaultsSource.RUN:
        return resolved
    from torchtitan_diloco.net.hub_commands import fetch_terms  # slow: imports an HTTP client

    theirs = RunDefaults()
    with suppress(ConnectionError, UserError, KeyError):  # the checks report a hub that does not answer
        theirs = RunDefaults(fetch_terms(config)["terms"]["defaults"], DefaultsSource.RUN)
    if resolved.defaults.yields_to(theirs):
        return load_again(resolved, theirs)
    return replace(resolved, defaults=resolved.defaults.as_begun()) if theirs.values else resolved
