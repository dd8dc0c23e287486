"""Resolve ``island.buffers``: a new run averages its buffers, and a run that has begun keeps its rule."""

import json
from contextlib import suppress
from copy import deepcopy
from pathlib import Path
from typing import Any

from torchtitan_diloco.checkpoint import commit_marker
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.run_terms import fetch_terms
from torchtitan_diloco.outer.buffers import AVERAGED_BUFFERS, FOLLOW, OUTER_STEP, SETTING, Rule, rule_of


def stored_rule(config: Any) -> Rule | None:
    """Return the rule of the island's newest checkpoint that shows one, given a trainer's configuration."""
    for checkpoint in commit_marker.checkpoints(Path(config.dump_folder, config.checkpoint.folder)):
        with suppress(OSError, ValueError, KeyError, TypeError, AttributeError):  # loading reports damage
            if rule := rule_of(json.loads((checkpoint.path / commit_marker.DESCRIPTION).read_text())):
                return rule
    return None


def with_outer_step(config: Any) -> Any:
    """Return a copy of a trainer's configuration with the rule before 0.9.0, or None if the island has to keep its own.

    An island without a checkpoint cannot tell from its disk which rule the run has.
    """
    if config.island.buffers != "auto" or stored_rule(config):
        return None
    try:
        other = deepcopy(config)  # a trainer changes its configuration
    except TypeError:  # a user's object cannot be copied, which must not keep a new run from starting
        return None
    other.island.buffers = OUTER_STEP
    return other


def shows_outer_step(refusal: UserError, config: RunConfig) -> bool:
    """Return whether the island was refused by a run that has begun without averaging its buffers."""
    if FOLLOW in str(refusal):
        return True
    # An older hub rejects the feature before it compares any settings.
    if config.transport.traits.hub_http and SETTING in str(refusal):
        with suppress(ConnectionError, UserError):  # the refusal then stands
            terms = fetch_terms(config).get("terms")
            return terms is not None and AVERAGED_BUFFERS not in terms["settings"]
    return False
