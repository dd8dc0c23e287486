"""Select the probes of `preflight` for a login node, and those of an island's outgoing and incoming connections."""

from collections.abc import Iterator
from pathlib import Path

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.traits import transport_traits
from torchtitan_diloco.net.reachability import missing_rendezvous, needs_hub, needs_lighthouse
from torchtitan_diloco.net.tokens import RunKey, require_files
from torchtitan_diloco.outer.registry import SHIPPED, TRANSPORT
from torchtitan_diloco.slurm.client import Refused, try_out
from torchtitan_diloco.slurm.job import Job
from torchtitan_diloco.slurm.script import directives
from torchtitan_diloco.slurm.sites.profiles import Profile
from torchtitan_diloco.slurm.sites.requirements import config_at, transport_errors
from torchtitan_diloco.workflows.check.preflight.gloo import gloo_probes
from torchtitan_diloco.workflows.check.preflight.hub import hub_probes, spool_probes
from torchtitan_diloco.workflows.check.preflight.node import (
    is_first_node,
    site_fabric_probes,
    site_memory_probes,
)
from torchtitan_diloco.workflows.check.preflight.paths import disk_space_probe, purge_probe
from torchtitan_diloco.workflows.check.preflight.rows import Probe, Row
from torchtitan_diloco.workflows.check.preflight.software import software_probes


def site_probes(job: Job, near: Path) -> list[Probe]:
    """Build the probes for an island's job on a login node, without a GPU or network access. ``near`` is the run's file."""
    config, profile = job.config, job.profile
    return [
        purge_probe(config, profile),
        disk_space_probe(config),
        *site_memory_probes(job),
        *software_probes(config, profile),
        *site_fabric_probes(job),
        _job(job),
        *_exchange(config, profile, near),
    ]


def _job(job: Job) -> Probe:
    """Check the job against the profile's limits, then with Slurm."""

    def asked(until: float) -> list[Row]:
        if refusals := list(job.refusals()):
            return [slurm.row_of("fail" if sure else "warn", why) for why, sure in refusals]
        options = directives(job)
        try:
            seen = try_out("\n".join(["#!/bin/bash", *(f"#SBATCH {o}" for o in options), ""]))
        except Refused as refused:
            remedy = "; ".join(filter(None, ["correct [slurm] in the run's file", job.cores_remedy]))
            return [slurm.row("fail", str(refused), remedy)]
        return [slurm.row("ok", seen)]

    slurm = Probe("job", "here", job.name, "Slurm does not answer: try again later, or ask the site", asked)
    return slurm


def _exchange(config: RunConfig, profile: Profile, near: Path) -> Iterator[Probe]:
    """Check that the transport can connect the run's sites and that the files it needs are usable."""
    at_site = config_at(config, profile)
    kind = at_site.transport.kind

    def joins(until: float) -> list[Row]:
        if problems := transport_errors(config, profile, near):
            return [transport.row_of("fail", problem) for problem in problems]
        if lacks := missing_rendezvous(at_site):
            return [transport.row_of("fail", lacks)]
        if kind != config.transport.kind:
            seen = (
                f"{profile.name} has no outbound network, so `slurm submit` uses the {kind} checked here, but "
                f'torchrun would follow transport.kind = "{config.transport.kind}" and never reach the hub'
            )
            remedy = (
                f'set transport.kind = "{kind}" for this island, or give torchrun --transport.kind {kind}'
            )
            return [transport.row("warn", seen, remedy)]
        proxied = profile.site.proxy or any("HTTPS_PROXY=" in line for line in config.slurm.setup)
        if transport_traits(kind).hub_http and profile.site.network == "login" and not proxied:
            return [transport.row("warn", f"jobs on {profile.name} reach nothing beyond its login nodes")]
        return [transport.row("ok", f"compatible with the outbound network access of {profile.name}")]

    forward = "run `torchtitan-diloco forward HUB:PORT` on one of them, and set HTTPS_PROXY as it prints (docs/guides/hub.md)"
    transport = Probe("transport", "out", kind, forward, joins)
    yield transport
    if not needs_hub(config):
        if config.transport.token_file and not config.semi_sync.traits.standalone:
            yield _token_probe(config)
        return
    if transport_traits(kind).hub_files:
        yield from spool_probes(at_site)
        return

    def secrets(until: float) -> list[Row]:
        require_files(at_site.transport)
        return [files.row("ok", "token and CA files are readable")]

    files = Probe("hub: files", "here", config.transport.token_file or config.transport.ca_file, "", secrets)
    if files.place:
        yield files


def _token_probe(config: RunConfig) -> Probe:
    """Check the file of the token that the islands at a Lighthouse share."""

    def check(until: float) -> list[Row]:
        RunKey.of(config.transport)
        return [probe.row("ok", "it is readable")]

    probe = Probe("token", "here", config.transport.token_file, "", check)
    return probe


def node_network_probes(config: RunConfig, run: RunConfig) -> list[Probe]:
    """Build the probes of this node. The first node makes an island's connections, unless each has a gateway."""
    if is_first_node():
        return _network_probes(config, run)
    has_gateway = config.island.gateways != 1 and config.transport.traits.hub_http
    return hub_probes(config) if has_gateway else []


def _network_probes(config: RunConfig, run: RunConfig) -> list[Probe]:
    if needs_lighthouse(config):
        return gloo_probes(config, run)
    if needs_hub(config) and not config.transport.traits.hub_link:
        return hub_probes(config) if config.transport.traits.hub_http else spool_probes(config)
    return [_no_connections(config)]


def _no_connections(config: RunConfig) -> Probe:
    method, kind = config.semi_sync.method, config.transport.kind
    if kind in SHIPPED[TRANSPORT] or config.semi_sync.traits.standalone:
        seen = f'no connections are needed with method "{method}" and transport "{kind}"'
    else:
        seen = f'the connections of the plug-in transport "{kind}" are not checked'
    row = Row("network", "out", "", "ok", seen)
    return Probe(row.name, row.way, row.place, "", lambda until: [row])
