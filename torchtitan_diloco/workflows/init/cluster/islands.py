"""Give a draft one island for each site, and a transport that the sites' networks allow."""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.setup.certificates import require_hosts
from torchtitan_diloco.slurm.sites.profiles import Profile, Site, load_site
from torchtitan_diloco.store.folder import island_name
from torchtitan_diloco.util.network import url_of
from torchtitan_diloco.workflows.init.draft import Draft, Inputs
from torchtitan_diloco.workflows.plan.model_size import parameter_count
from torchtitan_diloco.workflows.plan.scenario import per_island

HUB_PORT = 29520
TOKEN = "run.token"
LIGHTHOUSE_PORT = 29510
HOST = "your-host.example.org"
ACCOUNT = "YOUR_ACCOUNT"
SPOOL = "/YOUR/SCRATCH/spool"
PARAMETERS_PER_GPU = 2.5e8
"""The default size of an island, as in the 14B recipes."""
MOST_NODES = 100_000


def profiles_of(inputs: Inputs, output: Path) -> list[Profile]:
    """Load the sites' profiles. Raises UserError."""
    if len(inputs.sites) < 2:
        raise UserError(
            "--sites: give at least two, separated by spaces; a site that is named twice gets two islands"
        )
    return [load_site(name, output) for name in inputs.sites]


def add_transport(draft: Draft, inputs: Inputs, profiles: Sequence[Profile]) -> None:
    """Connect the islands directly if all can, and otherwise through a hub. Raises UserError for a wrong host."""
    host = HOST if inputs.host is None else inputs.host
    # TorchFT, which has the Lighthouse's client, has wheels only for x86-64.
    if all(each.site.network == "mutual" and each.site.arch == "x86_64" for each in profiles):
        draft.put("lighthouse.address", _url(host, "http", LIGHTHOUSE_PORT))
        draft.put("transport.token_file", TOKEN, "all sites need the same; copy it with scp -p")
        draft.put("lighthouse.overtake", True, "a site trains on if it can pass the model of a queued one")
        draft.remarks.append(
            "Transport: gloo, since the sites reach each other. It is not encrypted, so use a private network."
        )
    else:
        draft.put("transport.kind", "hub")
        draft.put("transport.urls", [_url(host, "https", HUB_PORT)])
        draft.put("semi_sync.method", "decoupled")
        draft.remarks.append("Transport: a hub, since the sites cannot all connect to each other.")
    if inputs.host is None:
        draft.remarks.append(
            f"Address: replace {HOST} in the file with a host that all sites reach, or give --host."
        )
    mirrors = [
        {"island": island, "remote": f"{next(iter(each.site.transfer_hosts), each.name)}:{_spool(island)}"}
        for island, each in enumerate(profiles)
        if each.site.network == "closed"
    ]
    if mirrors:
        draft.put("transport.dir", SPOOL)
        draft.put("hub.mirrors", mirrors)
        draft.remarks.append(
            f"Spool: replace each {SPOOL} in the file with a folder at the site without outbound connections. The hub "
            "copies it over ssh (docs/guides/spool.md)."
        )


def add_islands(draft: Draft, inputs: Inputs, profiles: Sequence[Profile], model: RunConfig) -> None:
    """Write the [[islands]] tables. Raises UserError unless there is one size and account, or one for each site."""
    if not all(0 < count <= MOST_NODES for count in inputs.nodes):
        raise UserError(f"--nodes: give numbers from 1 to {MOST_NODES}")
    gpus = 2 ** round(math.log2(parameter_count(model) / PARAMETERS_PER_GPU))
    usual = [_nodes_for(gpus, each.site) for each in profiles]
    nodes = per_island(inputs.nodes or usual, len(profiles), "--nodes")
    placeholders = [ACCOUNT if each.site.account_required else "" for each in profiles]
    accounts = per_island(inputs.accounts or placeholders, len(profiles), "--accounts")
    tables = []
    for island, each in enumerate(profiles):
        table: dict[str, Any] = {"id": island, "site": each.name, "nodes": nodes[island]}
        if accounts[island]:
            table["slurm"] = {"account": accounts[island]}
        if each.site.network == "closed":
            table["transport"] = {"dir": _spool(island)}
        tables.append(table)
    draft.put("islands", tables)
    if ACCOUNT in accounts:
        draft.remarks.append(f"Accounts: replace each {ACCOUNT} in the file, or give --accounts.")
    for name in dict.fromkeys(each.name for each in profiles if each.site.base_image):
        draft.remarks.append(
            f"Image: build one at {name}, and set that island's slurm.image (docs/sites/{name}.md)."
        )


def _nodes_for(gpus: float, site: Site) -> int:
    """Return the nodes that have so many GPUs, or the nearest number that the site's default queue allows."""
    queues = site.queues_of(site.partition, site.qos)
    most = max((each.max_nodes or MOST_NODES for each in queues), default=MOST_NODES)
    fewest = min((each.min_nodes for each in queues), default=1)
    return min(max(math.ceil(gpus / (site.gpus_per_node or 1)), fewest), most)


def _spool(island: int) -> str:
    return f"{SPOOL}/{island_name(island)}"


def _url(host: str, scheme: str, usual_port: int) -> str:
    wrong = UserError(
        f"--host: {host!r} is not HOST or HOST:PORT; give it as in hub.example.org:{usual_port}"
    )
    try:
        place = urlsplit(f"//{host}")
        port = usual_port if place.port is None else place.port
    except ValueError:
        raise wrong from None
    if not place.hostname or place.netloc != host or "@" in host:
        raise wrong
    require_hosts([place.hostname])
    return url_of(place.hostname, port, scheme)
