"""What a site requires of a run: a transport that its network allows, and the build of PyTorch that its GPUs need."""

import shlex
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path

from torchtitan_diloco.config.schema.diloco import MirrorConfig
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.traits import method_traits, transport_traits
from torchtitan_diloco.config.validation.rules import broken_relations
from torchtitan_diloco.errors import Finding
from torchtitan_diloco.slurm.sites.profiles import Profile, Site, load_site, site_names

ROCM_INDEX = "https://download.pytorch.org/whl/rocm7.2"
CUDA_12_INDEX = "https://download.pytorch.org/whl/cu126"
IMAGE = "torchtitan-diloco.sif"


def sites_of(config: RunConfig, near: Path | None = None) -> dict[int, Profile]:
    """Map island ids to profiles, for [[islands]] tables with a known site. ``near`` is the run's file."""
    known = site_names(near)
    return {table.id: load_site(table.site, near) for table in config.islands if table.site in known}


def mirror_of(config: RunConfig, island: int) -> MirrorConfig | None:
    """Return the [[hub.mirrors]] table that names an island. Such an island uses a spool at any site."""
    return next((entry for entry in config.hub.mirrors if entry.island == island), None)


def kind_at(config: RunConfig, site: Profile) -> str:
    """Return the transport.kind to use at a site. A closed site replaces "hub" with a spool, but keeps a plug-in."""
    closed = site.site.network == "closed" and config.transport.kind == "hub"
    return "spool" if closed else config.transport.kind


def config_at(config: RunConfig, site: Profile) -> RunConfig:
    """Return the settings with the transport that a site uses."""
    return replace(config, transport=replace(config.transport, kind=kind_at(config, site)))


def _broken_at(config: RunConfig, site: Profile) -> Iterator[str]:
    """Yield the rules that an island's settings break once its site has replaced the transport."""
    if kind_at(config, site) != config.transport.kind:
        for keys, message in broken_relations(config_at(config, site)):
            yield f"{keys[0]}: {message} ({site.name} has no outbound network, so this island uses a spool)"


def broken_transport(config: RunConfig, sites: Mapping[int, Profile]) -> Iterator[Finding]:
    """Yield each reason why islands at these sites cannot communicate. Islands at one site can always connect."""
    method = config.semi_sync.method
    kind = config.transport.kind
    traits = method_traits(method)
    if traits.standalone:
        return
    apart = {i: site.name for i, site in sites.items() if site.site.network != "mutual"}
    needs_peers = traits.per_step or transport_traits(kind).peer_to_peer
    if needs_peers and apart and len({site.name for site in sites.values()}) > 1:
        what = f'semi_sync.method = "{method}"' if traits.per_step else f'transport.kind = "{kind}"'
        instead = '"diloco" with transport.kind = "hub"' if traits.per_step else '"hub"'
        yield Finding(
            f"{what} needs nodes that reach one another, but the nodes of {_named(apart)} accept no connections from "
            f"outside",
            f"use {instead}, which needs only outbound connections",
        )
    files = {i: site.name for i, site in sites.items() if kind_at(config, site) != kind}
    if files and not config.transport.dir:
        yield Finding(
            f"transport.dir is empty, and {_named(files)} reaches no hub, since the site has no outbound network",
            "set transport.dir to a folder at that site, through which the island exchanges files with the hub "
            "(docs/guides/spool.md)",
        )


def transport_errors(config: RunConfig, site: Profile, near: Path) -> list[Finding]:
    """Return the reasons why an island cannot exchange from this site. ``near`` is the run's file."""
    sites = sites_of(config, near) | {config.island.id: site}
    if between_sites := list(broken_transport(config, sites)):
        return between_sites
    return [Finding(why, "correct that setting for this island") for why in _broken_at(config, site)]


def _named(islands: Mapping[int, str]) -> str:
    return " and ".join(f"{site} (island {i})" for i, site in islands.items())


def torch_index(site: Site) -> str:
    """Return PyTorch's index for the site, or "" for the default build, which is for CUDA 13."""
    if site.accelerator == "rocm":
        return ROCM_INDEX
    return CUDA_12_INDEX if site.driver_cuda.partition(".")[0] == "12" else ""


def install_command(site: Site) -> str:
    """Return the shell command that builds the site's environment in a checkout."""
    build = "bash scripts/build_env.sh"
    if index := torch_index(site):
        build = f"TORCH_INDEX_URL={index} {build}"
    if site.network == "closed":
        return f"{build} wheels wheels"
    if site.base_image:
        steps = [f"{build} image {IMAGE} {shlex.quote(site.base_image)}"]
    else:
        steps = ["python3 -m venv .venv", "source .venv/bin/activate", f"{build} here"]
    return " && ".join([*site.build_setup, *steps])
