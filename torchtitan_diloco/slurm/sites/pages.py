"""Generate docs/sites/ from the profiles: ``python -m torchtitan_diloco.slurm.sites.pages``."""

import os
from collections.abc import Sequence
from pathlib import Path

from torchtitan_diloco.slurm.sites.profiles import SHIPPED, Folder, Profile, Queue, Site, load_site
from torchtitan_diloco.slurm.sites.requirements import CUDA_12_INDEX, IMAGE, install_command, torch_index
from torchtitan_diloco.util.versions import OLDER_PAIR

FOLDER = Path(__file__).parents[3] / "docs" / "sites"
REACH = {
    "mutual": "other sites, in both directions",
    "outbound": "the internet",
    "proxy": "the internet through an HTTP proxy",
    "login": "login nodes",
    "closed": "nothing outside",
}
_GENERATED = "<!-- Generated: python -m torchtitan_diloco.slurm.sites.pages -->"
_USUAL_COMMAND = install_command(Site())
_OLDER_PAIR = f"PyTorch {OLDER_PAIR['torch']} and TorchTitan {OLDER_PAIR['torchtitan']}"
_VERSIONS = "../reference/upgrading.md#tested-versions"
_FOR_ALL_SITES = f"""\
`torchtitan-diloco slurm sites NAME` prints a profile. Each value is *documented* by the centre or the vendor, *seen* in
public files of runs there, or *unsure*, as of the month shown. Centres change their configuration without notice, so
check the values and [override those that differ](../guides/slurm.md#change-a-profile). You can also
[add a cluster](../guides/slurm.md#add-a-cluster).

## Install

Unless the site's page gives another command, run this in a checkout, with Python 3.13 (or later for the hub) as `python3`:

```sh
{_USUAL_COMMAND}
```

It installs the [tested versions]({_VERSIONS}), with PyTorch for CUDA 13. Most sites' drivers are not recorded. If
`nvidia-smi` on a compute node shows CUDA 12, first run `export TORCH_INDEX_URL={CUDA_12_INDEX}`. You then get
{_OLDER_PAIR}. You can instead build a [container image](../guides/slurm.md#container-images).

## Start a run

If you follow [a first run on two clusters](../guides/first-cluster-run.md), the site's `commands.txt` connects to the
hub and submits the jobs. Otherwise:

1. Prepare the corpora and the tokenizer at the site, or [copy them](../guides/data.md#copy-a-corpus-to-a-cluster).
2. If jobs reach only login nodes, run a [forwarder](../guides/hub.md#proxies-and-tunnels) on one, and set `proxy` in
   your own profile to the address that it prints. If they reach nothing outside, use a [spool](../guides/spool.md). The
   job script sets a site's own HTTP proxy by itself.
3. Set `slurm.account` if the profile has `account_required`.
4. On a login node, [check the configuration](../guides/slurm.md#check-before-you-queue) and
   [submit the jobs](../guides/slurm.md#submit), both with `--site NAME`.
"""


def page(profile: Profile) -> str:
    site = profile.site
    sections = {
        "Install": _install(site),
        "Job limits": [_job_limit(queue) for queue in site.queues],
        "Storage": [_storage(folder) for folder in site.folders],
        "Notes": [f"- {note}" for note in site.notes],
    }
    file = os.path.relpath(SHIPPED / f"{profile.name}.toml", FOLDER)
    summary = f"Jobs reach {REACH[site.network]}. The [profile]({file}) has every setting and its source."
    lines = [f"# {site.title}", "", _GENERATED, "", summary]
    for title, section in sections.items():
        if section:
            lines += ["", f"## {title}", "", *section]
    return "\n".join(lines) + "\n"


def _install(site: Site) -> list[str]:
    command = install_command(site)
    node = "an aarch64 node with internet access" if site.arch == "aarch64" else "a login node"
    start = "Then [start a run](README.md#start-a-run)."
    if command == _USUAL_COMMAND:
        return [f"Run the [usual command](README.md#install) on {node}. {start}"]
    before = f"In a checkout on {node}, run:"
    after = start
    if site.network == "closed":
        before = f"In a checkout on a connected {site.arch} machine with the site's Python version, run:"
        after = (
            "Copy `wheels/` to the site, run `python3 wheels/build_env.py install wheels .venv` there, and activate "
            f"`.venv`. {start}"
        )
    elif site.base_image:
        before = "Build an image on the centre's, which has its network libraries. In a checkout, run:"
        versions = (
            f'"torchtitan=={OLDER_PAIR["torchtitan"]}.*"' if torch_index(site) else "-c constraints.txt"
        )
        after = (
            f"Set `slurm.image` to the path of `{IMAGE}`. Commands that call Slurm run outside the image, so also "
            f"run `pip install {versions} .` in a virtual environment. {start}"
        )
    if site.accelerator == "cuda" and not site.driver_cuda:
        before = f"First [check the driver](README.md#install). {before}"
    return [before, "", "```sh", command, "```", "", *_older_pair(site), after]


def _older_pair(site: Site) -> list[str]:
    """Return a paragraph if the site's index lacks the default version of PyTorch."""
    if not torch_index(site):
        return []
    platform = "ROCm 7.2" if site.accelerator == "rocm" else "CUDA 12"
    text = (
        f"This installs {_OLDER_PAIR}, because later versions of PyTorch have no build for {platform}. The site can "
        "[share a run](../reference/upgrading.md#differences-between-torchtitan-versions) with sites on TorchTitan 0.5."
    )
    if site.accelerator == "rocm":
        text += " If its driver runs a later ROCm, set `TORCH_INDEX_URL` to that index instead."
    return [text, ""]


def _job_limit(queue: Queue) -> str:
    names = {"partition": queue.partition, "QoS": queue.qos}
    name = ", ".join(f"{kind} `{value}`" for kind, value in names.items() if value)
    limits = [f"walltime {queue.max_time}"] if queue.max_time else []
    if queue.min_nodes > 1:
        limits.append(f"at least {queue.min_nodes} nodes")
    if queue.max_nodes:
        limits.append(f"at most {queue.max_nodes} node{'s' if queue.max_nodes > 1 else ''}")
    return f"- {name}: {', '.join(limits) or 'none recorded'}"


def _storage(folder: Folder) -> str:
    purge = f"files are deleted after {folder.purge_days} days" if folder.purge_days else "no known purge"
    quota = f", quota {folder.quota_gb} GB" if folder.quota_gb else ""
    return f"- `{folder.path}` ({folder.holds}): {purge}{quota}"


def index(profiles: Sequence[Profile]) -> str:
    lines = [
        "# Clusters with a profile",
        "",
        _GENERATED,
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
    return "\n".join([*lines, "", _FOR_ALL_SITES])


def pages() -> dict[str, str]:
    profiles = [load_site(file.stem) for file in sorted(SHIPPED.glob("*.toml"))]
    return {"README.md": index(profiles), **{f"{profile.name}.md": page(profile) for profile in profiles}}


if __name__ == "__main__":
    os.environ["XDG_CONFIG_HOME"] = os.devnull  # ignore the user's overrides
    FOLDER.mkdir(exist_ok=True)
    for name, text in pages().items():
        (FOLDER / name).write_text(text, encoding="utf-8")
