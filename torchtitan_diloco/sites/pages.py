"""Generate docs/sites/ from the profiles: ``python -m torchtitan_diloco.sites.pages``."""

import json
import os
from collections.abc import Iterator, Sequence
from dataclasses import asdict, is_dataclass
from pathlib import Path
from typing import Any

from torchtitan_diloco.sites.install import CUDA_12_INDEX, IMAGE, install_command
from torchtitan_diloco.sites.load import SHIPPED, Profile, load_site
from torchtitan_diloco.sites.schema import Site

FOLDER = Path(__file__).parents[2] / "docs" / "sites"
REACH = {
    "mutual": "other sites, in both directions",
    "outbound": "the internet",
    "proxy": "the internet through an HTTP proxy",
    "login": "login nodes",
    "closed": "nothing outside",
}
_IN_WORDS = {"title", "queues", "folders", "notes", "sources"}
"""Keys that have their own section and are omitted from the table."""


def page(profile: Profile) -> str:
    """Render a site's page as Markdown."""
    site = profile.site
    lines = [
        f"# {site.title}",
        "",
        f"<!-- Generated from torchtitan_diloco/sites/{profile.name}.toml: python -m torchtitan_diloco.sites.pages -->",
        "",
        *_steps(profile),
        "",
    ]
    if site.queues:
        lines += [
            "## Job limits",
            "",
            "| Partition | QoS | Walltime | Nodes |",
            "| --- | --- | --- | --- |",
        ]
        for queue in site.queues:
            nodes = (
                f"{queue.min_nodes} to {queue.max_nodes}" if queue.max_nodes else f"from {queue.min_nodes}"
            )
            lines.append(f"| {queue.partition} | {queue.qos} | {queue.max_time} | {nodes} |")
        lines.append("")
    if site.folders:
        lines += ["## Storage", ""]
        for folder in site.folders:
            stay = (
                f"files are deleted after {folder.purge_days} days" if folder.purge_days else "no known purge"
            )
            quota = f", quota {folder.quota_gb} GB" if folder.quota_gb else ""
            lines.append(f"- `{folder.path}` ({folder.holds}): {stay}{quota}")
        lines.append("")
    if site.notes:
        lines += ["## Notes", "", *(f"- {note}" for note in site.notes), ""]
    lines += [
        "## The profile",
        "",
        "Centres change their configuration without notice. Check these values and override them in your own profile "
        "([how](../guides/slurm.md#change-a-profile)).",
        "",
    ]
    lines += ["| Key | Value | Confidence |", "| --- | --- | --- |", *_table(profile)]
    if site.sources:
        lines += ["", "## Sources", "", *(f"- {source}" for source in site.sources)]
    return "\n".join(lines) + "\n"


def _steps(profile: Profile) -> Iterator[str]:
    """Yield the setup steps, from installation to submission."""
    site, name = profile.site, profile.name
    yield f"Nodes here have {site.gpus_per_node} GPUs ({site.gpu}) and {site.cpus_per_node} cores ({site.arch})."
    yield ""
    yield from ("## Install", "", *_install(site), "", "## Start a run", "")
    if site.transfer_hosts:
        yield (
            "1. Copy corpora and tokenizer from a machine that has them: `torchtitan-diloco data push data/my-corpus --site "
            f"{name} --output FOLDER` ([data.md](../guides/data.md))."
        )
    else:
        yield "1. Copy corpora and tokenizer to the site, or prepare them there ([data.md](../guides/data.md))."
    yield f"1. {_network(profile)}"
    account = " (it must set `slurm.account`)" if site.account_required else ""
    yield (
        f"1. On a login node, check the configuration{account}: `torchtitan-diloco preflight run.toml --site {name}` "
        "([details](../guides/slurm.md#check-before-you-queue))."
    )
    yield f"1. `torchtitan-diloco slurm submit run.toml --site {name} --chain 10` ([details](../guides/slurm.md#submit))."
    yield ""
    yield (
        "If you follow the [tutorial](../guides/tutorial.md), only the installation is needed. The site's `commands.txt` "
        "connects to the hub and submits the jobs."
    )


def _install(site: Site) -> list[str]:
    node = "an aarch64 node with internet access" if site.arch == "aarch64" else "a login node"
    before = f"In a checkout on {node}, with Python 3.11 or newer as `python3`, run:"
    after = "You can also build a container image."
    if site.network == "closed":
        before = (
            f"This site has no internet access. In a checkout on a connected {site.arch} machine with the site's Python "
            "version, run:"
        )
        after = (
            "Copy `wheels/` to the site, run `python3 wheels/build_env.py install wheels .venv` there, and activate "
            "`.venv`."
        )
    elif site.base_image:
        before = "Build an image on the centre's, which has its network libraries. In a checkout, run:"
        after = (
            f"Set `slurm.image` to the path of `{IMAGE}`. The commands below call Slurm, so they run outside the image: "
            "install them with `pip install -c constraints.txt .` in a virtual environment with Python 3.11 or newer."
        )
    if site.accelerator == "cuda" and not site.driver_cuda:
        after += (
            " The command installs PyTorch for CUDA 13, and this site's driver is not recorded. If `nvidia-smi` on a "
            f"compute node shows CUDA 12, first run `export TORCH_INDEX_URL={CUDA_12_INDEX}`."
        )
    after += " See [Install on a cluster](../guides/slurm.md#install-on-a-cluster)."
    return [before, "", "```sh", install_command(site), "```", "", after]


def _network(profile: Profile) -> str:
    site = profile.site
    return {
        "mutual": "Nodes allow inbound and outbound connections: islands exchange directly, "
        "or over a [hub](../guides/hub.md).",
        "outbound": "Compute nodes allow outbound connections: islands exchange over a [hub](../guides/hub.md).",
        "proxy": f"Compute nodes reach the [hub](../guides/hub.md) through {site.proxy}, which the job script sets.",
        "login": (
            "Compute nodes reach login nodes only. For the [hub](../guides/hub.md), run `torchtitan-diloco forward HUB:PORT` "
            f"on one, and write the address that it prints as `proxy` into a `{profile.name}.toml` of your own."
        ),
        "closed": (
            "There is no outbound network: the island exchanges files with the hub, whose host mirrors them with "
            "`torchtitan-diloco mirror` ([spool.md](../guides/spool.md)). "
            'For a large model, set `island.gateways = "per_node"` '
            "([details](../guides/large-models.md#gateways))."
        ),
    }[site.network]


def _table(profile: Profile) -> Iterator[str]:
    for key, origin in profile.origins.items():
        if origin.confidence and key not in _IN_WORDS:
            value = json.dumps(getattr(profile.site, key), default=_plain, ensure_ascii=False)
            yield f"| `{key}` | `{value}` | {origin.confidence} {origin.checked} |"


def _plain(value: Any) -> Any:
    return asdict(value) if is_dataclass(value) and not isinstance(value, type) else str(value)


def index(profiles: Sequence[Profile]) -> str:
    """Render the list of sites as Markdown."""
    lines = [
        "# Clusters with a profile",
        "",
        "<!-- Generated: python -m torchtitan_diloco.sites.pages -->",
        "",
        "To use profiles or add a cluster, see [Site profiles](../guides/slurm.md#site-profiles).",
        "",
        "| `--site` | Cluster | GPUs per node | Jobs reach |",
        "| --- | --- | --- | --- |",
    ]
    for profile in profiles:
        site = profile.site
        gpus = f"{site.gpus_per_node} x {site.gpu}"
        lines.append(
            f"| [{profile.name}]({profile.name}.md) | {site.title} | {gpus} | {REACH[site.network]} |"
        )
    return "\n".join(lines) + "\n"


def pages() -> dict[str, str]:
    """Return the index and the pages of all bundled profiles, keyed by file name."""
    profiles = [load_site(file.stem) for file in sorted(SHIPPED.glob("*.toml"))]
    return {"README.md": index(profiles), **{f"{profile.name}.md": page(profile) for profile in profiles}}


if __name__ == "__main__":
    os.environ["XDG_CONFIG_HOME"] = os.devnull  # ignore the user's overrides
    FOLDER.mkdir(exist_ok=True)
    for name, text in pages().items():
        (FOLDER / name).write_text(text, encoding="utf-8")
