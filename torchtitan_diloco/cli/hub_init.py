"""`torchtitan-diloco hub init RUN.toml` and `hub add RUN.toml`: prepare the hub and its sites from the run's file."""

import os
import shlex
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from urllib.parse import urlsplit

from torchtitan_diloco.cli.stdio import print_findings
from torchtitan_diloco.config.load import Resolved, load_config
from torchtitan_diloco.config.parsing.expansion import hub_paths, path_items
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.setup import unit
from torchtitan_diloco.hub.setup.certificates import Identity
from torchtitan_diloco.hub.setup.folder import CA_CERT, SITE_TOKEN
from torchtitan_diloco.hub.setup.host_scripts import BACKUP, backup_script
from torchtitan_diloco.hub.setup.run_folder import RunHubFolder
from torchtitan_diloco.hub.spool_sites import uses_rclone
from torchtitan_diloco.net.alert_receivers import check_receivers
from torchtitan_diloco.slurm.sites.profiles import folders
from torchtitan_diloco.standalone.mirror import RCLONE
from torchtitan_diloco.util.listening import is_loopback, lacks_privilege, port_of, privileged_port_remedy
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.init.site_folder import COMMANDS, site_folder

MAX_ISLANDS = 1024
DAYS = 365


def init(file: Path, hosts: Sequence[str], days: int) -> None:
    """Write or update the hub's folder, and print the next steps. Raises UserError."""
    run = _load(file)
    config, folder = run.config, RunHubFolder(run)
    if max(config.semi_sync.num_islands, len(config.islands)) > MAX_ISLANDS:
        raise UserError(f"semi_sync.num_islands: `hub init` prepares at most {MAX_ISLANDS} islands")
    islands = config.table_ids
    if not islands:  # with those that `hub add` has admitted since
        added = (island for island in range(MAX_ISLANDS) if folder.site(island).exists())
        islands = sorted({*range(config.semi_sync.num_islands), *added})
    revoked = [island for island in islands if folder.is_revoked(island)]
    written = [run.written_paths.get(path, "") for _, path in path_items(config, hub_paths(config))]
    service = unit.unit_name(config.job.name)
    variables = folder.path / unit.variables_name(config.job.name)
    private = unit.private_variables(uses_rclone(config.hub))
    dropped = [name for name in unit.stored_variables(variables) if name not in os.environ]
    files = {
        service: unit.unit_text(config.job.name, file, written, folder.path),
        variables.name: unit.variables_text(private),
        BACKUP: backup_script(run, [*folder.credentials, variables, *folders(run.path)[1:]]),
    }
    _write(run, folder, [island for island in islands if island not in revoked], files, hosts, days)
    for island in revoked:
        print(f"Island {island} stays revoked; `hub add` gives it a new token.")
    print_findings(findings.check(run, findings.HUB_HOST))
    for warning in _address_warnings(run):
        print(f"warning: {warning}", file=sys.stderr)
    try:
        check_receivers(config.alerts)
    except UserError as error:
        print(f"warning: {error}", file=sys.stderr)
    if private:
        print(f"{variables} keeps {', '.join(private)} for the systemd unit; only you can read it.")
    backup = shlex.quote(str(folder.path / BACKUP))
    print(f"Copy the credentials and milestones to another machine regularly: bash {backup} HOST:FOLDER")
    if unit.has_systemd():
        for warning in _unit_warnings(run, dropped):
            print(f"warning: {warning}", file=sys.stderr)
        print("Start the hub, or restart it if its own settings have changed:\n")
        if not unit.is_lingering():
            print(
                "  loginctl enable-linger    # once per account, so that the hub runs while you are logged out"
            )
        path = shlex.quote(str((folder.path / service).absolute()))
        print(f"  systemctl --user enable {path} && systemctl --user restart {service}")
        print(f"\nIt logs to {unit.LOG_FILE}.")
    else:
        print("Start the hub:\n")
        print(f"  nohup torchtitan-diloco hub serve {shlex.quote(str(file))} --restart >>hub.log 2>&1 &")
        print(
            "\nTo give a running hub new settings of its own, end its process instead. It saves, and returns with them:\n"
        )
        print("  kill $(grep -o 'started the hub as process [0-9]*' hub.log | tail -n 1 | tr -dc 0-9)")


def add(file: Path, island: int, hosts: Sequence[str]) -> None:
    """Give one island a token and a folder, even if it was revoked. Raises UserError."""
    from torchtitan_diloco.workflows.check.stored_run import (  # slow: imports Arrow
        COUNT,
        counts_tables,
        hub_state,
    )

    run = _load(file)
    config, folder = run.config, RunHubFolder(run)
    if not Path(config.hub.tokens).exists():
        raise UserError(
            f"hub.tokens: {config.hub.tokens} does not exist; run `hub init` in this folder first"
        )
    if config.islands and island not in config.table_ids:
        raise UserError(f"{file} has no [[islands]] table with id = {island}; add one first")
    if folder.site(island).exists() and not folder.is_revoked(island):
        raise UserError(f"island {island} already has a token; to replace it, run `hub revoke` first")
    is_new = not folder.site(island).exists()
    _write(run, folder, [island], {}, hosts, DAYS)
    if is_new and counts_tables(run) and not hub_state(config):
        warning = f"the new table changes {COUNT}; run `hub init`, and give every site its new folder"
        print(f"warning: {warning}", file=sys.stderr)


def show_certificate(hub: Identity) -> None:
    print(f"The certificate for {', '.join(hub.hosts)} is valid until {hub.expires:%Y-%m-%d}.")


def _load(file: Path) -> Resolved:
    """Load the run's file. Tables that were added after the run began describe later sites."""
    # `hub serve` imports this module too, and needs no reader of corpora.
    from torchtitan_diloco.workflows.check.stored_run import COUNT, initial_islands

    run = load_config(file).with_model()
    count = initial_islands(run)
    return load_config(file, {COUNT: count}) if count else run


def _require_fit(run: Resolved) -> None:
    """Raise UserError if the hub would refuse the sites' jobs."""
    from torchtitan_diloco.workflows.check.stored_run import run_findings  # slow: imports Arrow

    found = list(run_findings(run, run.config, at_site=False, may_connect=False))
    findings.require_no_errors(found)
    print_findings(found)


def _write(
    run: Resolved, folder: RunHubFolder, islands: list[int], files: dict[str, str], hosts: Sequence[str], days: int
) -> None:  # fmt: skip
    _require_fit(run)
    if run.config.transport.ca_file == CA_CERT and not folder.has_authority:
        raise UserError(
            f"transport.ca_file: the hub has no {CA_CERT} to give to the sites; remove the setting if the hub's "
            "certificate is from a public CA, or put the CA's certificate in that file"
        )
    if hosts and not folder.can_issue:
        raise UserError(
            "--host applies only to a certificate of the hub's own CA; use transport.urls instead"
        )
    credentials = {"token_file": SITE_TOKEN} | ({"ca_file": CA_CERT} if folder.has_authority else {})
    sites = {island: site_folder(run, island, credentials) for island in islands}
    if hub := folder.update({island: site.files for island, site in sites.items()}, files, hosts, days):
        show_certificate(hub)
    print(
        f"Copy each folder's files to its site (`scp -rp FOLDER/* SITE:RUN/`), and run `bash {COMMANDS}` there:\n"
    )
    for island, site in sites.items():
        print(f"  {folder.site(island)}    {site.route}")
    print()
    for warning in (warning for site in sites.values() for warning in site.warnings):
        print(f"warning: {warning}", file=sys.stderr)


def _unit_warnings(run: Resolved, dropped: Sequence[str]) -> Iterator[str]:
    """Describe what works in this shell, but may not under systemd."""
    if dropped:
        yield f"the unit no longer sets {', '.join(dropped)}; if the hub needs them, export them and repeat this command"
    mirrors = run.config.hub.mirrors
    if "SSH_AUTH_SOCK" in os.environ and any(
        ":" in m.remote and not m.remote.startswith(RCLONE) for m in mirrors
    ):
        yield "the unit has no ssh agent; for the mirrors, name a key without a passphrase in ~/.ssh/config"
    if "AWS_SESSION_TOKEN" in os.environ and uses_rclone(run.config.hub):
        yield "AWS_SESSION_TOKEN expires, and the unit does not renew it; give rclone lasting keys, or set AWS_PROFILE"


def _address_warnings(run: Resolved) -> list[str]:
    """These are no errors: a tunnel or a reverse proxy can explain a mismatch, and a port can be allowed later."""
    bind, urls = run.config.hub.bind, [urlsplit(url) for url in run.config.transport.urls]
    host, _, port = bind.rpartition(":")
    found = []
    if urls and int(port) not in [port_of(url) for url in urls]:
        found.append(f"no address in transport.urls has the port of hub.bind ({bind})")
    if is_loopback(host) and not all(is_loopback(url.hostname or "") for url in urls):
        found.append(f'hub.bind ({bind}) accepts only local connections; "0.0.0.0:{port}" accepts all')
    for setting, number in (("hub.bind", int(port)), ("hub.worker_port", run.config.hub.worker_port)):
        if lacks_privilege(number):
            found.append(
                f"{setting}: the hub cannot listen on port {number}; {privileged_port_remedy(number)}"
            )
    return found
