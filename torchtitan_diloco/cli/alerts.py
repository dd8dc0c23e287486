"""`torchtitan-diloco alerts test`: send a test message to the receivers of a run's alerts."""

import socket
import sys
from collections.abc import Sequence
from dataclasses import dataclass

from torchtitan_diloco.cli.arguments import Parser, RunFile
from torchtitan_diloco.cli.stdio import warn
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.expansion import require_expanded
from torchtitan_diloco.errors import EXIT_DONE, EXIT_FAILED, UserError
from torchtitan_diloco.net.alerts import (
    COMMAND,
    PING,
    WEBHOOK,
    check_receivers,
    ignore_warning,
    new_message,
    ping,
    receivers_of,
)


@dataclass(kw_only=True, slots=True)
class AlertsOptions:
    """Send a test message to the webhook and the command in [alerts], and a ping. Exits with 1 if one of them fails.

    Run it on the machine where the hub or `run` will run. Any setting of FILE can be overridden with --section.key
    value.
    """

    file: RunFile
    """The TOML file of the hub or the run."""


PARSER = Parser[AlertsOptions]("alerts test", AlertsOptions, with_settings=AlertsOptions)


def main(argv: Sequence[str]) -> int:
    if not argv or argv[0] not in ("test", "-h", "--help"):
        raise UserError("alerts: the only subcommand is `test`; run `torchtitan-diloco alerts test FILE`")
    options, overrides = PARSER.parse(argv[1:] if argv[0] == "test" else argv)
    config = load_config(options.file, overrides).config
    if not (config.alerts.has_receiver or config.alerts.ping_file):
        raise UserError(f"{options.file} names no receiver; set {WEBHOOK} or {COMMAND}")
    require_expanded(config, [WEBHOOK, PING])
    check_receivers(config.alerts)
    if warning := ignore_warning(config.alerts):
        warn(warning)
    message = new_message(config.job.name, "test", f"alerts from {socket.gethostname()} arrive here")
    code = EXIT_DONE
    receivers = receivers_of(config.alerts, show_output=True)
    if config.alerts.ping_file:
        receivers[PING] = lambda _: ping(config.alerts)
    for setting, receiver in receivers.items():
        try:
            receiver(message)
            print(f"{setting}: the test message was accepted; check that it has arrived", flush=True)
        except UserError as error:
            print(f"error: {error}", file=sys.stderr)
            code = EXIT_FAILED
    return code
