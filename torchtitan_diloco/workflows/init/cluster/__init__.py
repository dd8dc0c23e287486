"""Build the file of a run on Slurm clusters from a model, the sites and their links."""

import shlex
from pathlib import Path
from tempfile import TemporaryDirectory

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.slurm.sites.profiles import folders
from torchtitan_diloco.workflows.init.cluster import contents, islands, sizing, sources
from torchtitan_diloco.workflows.init.cluster.planner import Planner, prediction_remarks
from torchtitan_diloco.workflows.init.draft import Draft, Inputs
from torchtitan_diloco.workflows.init.site_folder import CHAIN, PROGRAM, needs_preparing


def build(recipe: Draft, inputs: Inputs) -> Draft:
    """Return a new draft. It has the model of the ``recipe`` unless the user gives one. Raises UserError."""
    if not inputs.wan:
        raise UserError("--wan is missing; give the links' rate and one-way delay, such as --wan 2Gbit,25ms")
    if inputs.queued and not inputs.shares:
        raise UserError("--queued: only affects the shares of the corpus; add --shares, or leave it out")
    # These go into TOML comments.
    for option in ("text", "text_key", "tokenizer", "model", "hf_config", "wan"):
        value = getattr(inputs, option)
        words = [value] if isinstance(value, str) else value or ()
        if not all(word and word.isprintable() for word in words):
            raise UserError(
                f"--{option.replace('_', '-')}: {value!r} is empty or has an unprintable character"
            )
    draft = Draft("", recipe.output)
    profiles = islands.profiles_of(inputs, draft.output)
    with TemporaryDirectory() as folder:
        planner = Planner(inputs, Path(folder))
        copies = contents.choose_model(draft, recipe, inputs)
        model = planner.config(draft)
        contents.choose_length(draft, model)
        sizing.choose_budget(draft, inputs, model)
        sources.add_sources(draft, inputs)
        sizing.choose_optimizer(draft, model)
        islands.add_transport(draft, inputs, profiles)
        islands.add_islands(draft, inputs, profiles, model)
        draft = sizing.fitted_to_sites(draft, planner, inputs)
        draft.remarks += prediction_remarks(draft, planner)
        prepares = needs_preparing(planner.config(draft))
    draft.put("semi_sync.num_islands", len(profiles), "at the start; keep it when you add a site")
    if closed := sorted({each.name for each in profiles if each.site.network == "closed"}):
        draft.remarks.append(
            f"Downloads: {', '.join(closed)} cannot reach the internet, so run `data prepare` elsewhere, and copy "
            "what it makes."
        )
    if token := draft.get("transport.token_file"):
        draft.token = draft.output.parent / token
    _add_next_commands(draft, inputs, copies, prepares=prepares)
    return draft


def _add_next_commands(draft: Draft, inputs: Inputs, copies: list[str], *, prepares: bool) -> None:
    file = shlex.quote(str(draft.output))
    options = [f"--wan {shlex.quote(link)}" for link in inputs.wan]
    options += [f"--step-s {seconds:g}" for seconds in inputs.step_s]
    options += [f"--queued {fraction:g}" for fraction in inputs.queued]
    if draft.get("transport.kind") == "hub":
        start = ["# On the hub's host. This prints how to start the hub:", f"{PROGRAM} hub init {file}"]
        place = "in a copy of the folder that `hub init` has made for it"
        submit = ["bash commands.txt"]
    else:
        start = ["# On the Lighthouse's host:", f"{PROGRAM} lighthouse {file} --restart"]
        place = "in a folder with copies of the files that are named below"
        submit = [
            line
            for island in range(len(inputs.sites))
            for line in _site_commands(draft, inputs, island, prepares=prepares)
        ]
        submit += ["# On the Lighthouse's host, to see the sites:", f"{PROGRAM} status {file}"]
    plan = f"{PROGRAM} plan {file} {' '.join(options)}"
    draft.command = "\n".join([plan, *start, f"# At each site, {place}:", *copies, *submit])


def _site_commands(draft: Draft, inputs: Inputs, island: int, *, prepares: bool) -> list[str]:
    """Name the files that one site needs, and its command. `slurm submit` reads the profiles of all sites."""
    name = shlex.quote(draft.output.name)
    _, *own_folders = folders(draft.output)
    profiles = [folder / f"{site}.toml" for site in dict.fromkeys(inputs.sites) for folder in own_folders]
    home = draft.output.parent
    shown = [
        path.relative_to(home) if path.is_relative_to(home) else path for path in profiles if path.exists()
    ]
    files = ", ".join([draft.output.name, draft.get("transport.token_file"), *map(str, shown)])
    return [
        f"# Only at {inputs.sites[island]}, which is island {island}, with {files}:",
        *([f"{PROGRAM} data prepare {name} --island {island} --submit &&"] if prepares else []),
        f"{PROGRAM} slurm submit {name} --island {island} --chain {CHAIN}",
    ]
