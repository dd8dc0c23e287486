"""``torchtitan-diloco init``: write a starting TOML file from a bundled recipe."""

import os
import textwrap
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Annotated

import tomli
import tyro

from torchtitan_diloco import assets
from torchtitan_diloco.cli.arguments import Parser, shown, shown_as_output
from torchtitan_diloco.cli.stdio import print_findings
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.diloco import InputFormat
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.init import CLUSTER_RECIPE, build
from torchtitan_diloco.workflows.init.draft import Draft, Inputs, already_exists

RECIPES = Path(assets.__file__).parent / "configs"
"""Links to the files in train_configs/. The first line of each is a comment with the command that runs it."""

DEFAULT_RECIPE = "quickstart"
FIRST_RECIPES = (
    DEFAULT_RECIPE,
    "chat",
    "streaming",
    "decoupled",
    CLUSTER_RECIPE,
    "llama3_8b",
    "14b_three_islands",
    "14b_decoupled",
)
"""The recipes that lead from a laptop to several clusters. Lists begin with these, and the variants follow by name."""


@dataclass(kw_only=True, slots=True)
class InitOptions:
    """Write a starting TOML file from a bundled recipe, and print the command that runs it.

    With --text, the file gets a tokenizer, a held-out share and a length that suit your text.

    With --sites and --wan, it describes a run on Slurm clusters, with the sync settings that `plan` recommends. The default
    model then has 150M parameters, and trains on a public corpus. Paths are then those at the sites, which expand ~ and
    variables if you quote them, as in '$SCRATCH/web'.
    """

    recipe: Annotated[str | None, tyro.conf.Positional, shown("RECIPE", DEFAULT_RECIPE)] = None
    """Name of the recipe to copy."""
    output: Annotated[Path | None, shown_as_output("FILE", "RECIPE.toml, or run.toml with --sites")] = None
    """The file to create. An existing file is never overwritten."""
    text: Annotated[tuple[str, ...], tyro.conf.UseAppendAction, shown("PATH", "the recipe's own data")] = ()
    """Train on this text, Markdown, code, JSONL, CSV or Parquet file, or on a folder or quoted glob of them. With --sites,
    also hf://datasets/OWNER/NAME/FILES. Repeat it for a mixture.
    """
    weights: Annotated[str | None, shown("W,W...", "by their tokens")] = None
    """The weights of the texts, in order, such as 3,1."""
    text_key: Annotated[tuple[str, ...], tyro.conf.UseAppendAction, shown("KEY", "text")] = ()
    """The JSONL key or table column that contains the text. Give it once, or once per text."""
    format: Annotated[InputFormat | None, shown("FORMAT", "detected, and a text file is one document")] = None
    """Format of the text, as for `data prepare`."""
    tokenizer: Annotated[
        str | None, shown("TOKENIZER", "the model's, or a small one trained on the text")
    ] = None
    """A Hugging Face tokenizer, given as its folder or its Hub name (OWNER/NAME); or bundled:bpe2048."""
    model: Annotated[str | None, shown("MODEL", "the recipe's model, with random weights")] = None
    """Continue this pretrained dense language model, given as its folder or its Hub name (OWNER/NAME). With --sites,
    a flavor such as llama3:8B or qwen3:14B trains from scratch.
    """
    hf_config: Annotated[str | None, shown("CONFIG", "that in --model")] = None
    """Train the model of this config.json, folder or Hub name from scratch. With --model, it is a copy of the config.json
    of a folder that exists only at the sites.
    """
    sites: Annotated[tuple[str, ...], shown("SITE...", "this machine")] = ()
    """The clusters to train on, with one island each. `slurm sites` lists them."""
    wan: Annotated[tuple[str, ...], tyro.conf.UseAppendAction, shown("RATE,DELAY", "none")] = ()
    """Rate and one-way delay of the sites' links, such as 2Gbit,25ms. Give it once, or once per site."""
    nodes: Annotated[tuple[int, ...], shown("N...", "about four GPUs per billion parameters")] = ()
    """Nodes of an island: one number for all sites, or one for each."""
    accounts: Annotated[tuple[str, ...], shown("ACCOUNT...", "a placeholder if the site needs one")] = ()
    """Slurm accounts: one for all sites, or one for each."""
    host: Annotated[str | None, shown("HOST[:PORT]", "a placeholder")] = None
    """The host of the hub or the Lighthouse, which all sites must reach."""
    tokens: Annotated[str | None, shown("N", "20 per parameter")] = None
    """The token budget of a run on clusters, such as 100B."""
    step_s: Annotated[
        tuple[float, ...], tyro.conf.UseAppendAction, shown("SECONDS", "estimated from the GPUs")
    ] = ()
    """Time of one inner step at the sites. Give it once, or once per site. The batch then does not grow for a slow link."""
    shares: tyro.conf.FlagCreatePairsOff[bool] = False
    """With --sites, let each site store only the share of the corpora that `plan` proposes."""
    queued: Annotated[tuple[float, ...], tyro.conf.UseAppendAction, shown("FRACTION", "0")] = ()
    """With --shares, the part of the time that a site is expected to wait in its queue. Give it once, or once per site."""
    list: tyro.conf.FlagCreatePairsOff[bool] = False
    """List the recipes and exit."""


PARSER = Parser[InitOptions]("init", InitOptions)


def recipes() -> dict[str, str]:
    """Return the TOML text of each bundled recipe, by name."""
    names = dict.fromkeys([*FIRST_RECIPES, *sorted(path.stem for path in RECIPES.glob("*.toml"))])
    return {name: (RECIPES / f"{name}.toml").read_text(encoding="utf-8") for name in names}


def main(argv: list[str]) -> int:
    options, _ = PARSER.parse(argv)
    if options.list:
        if options != InitOptions(list=True):
            raise UserError("--list writes no file; use it without RECIPE and other options")
        known = recipes()
        width = max(map(len, known))
        for name, text in known.items():
            print(f"{name:<{width}}  {tomli.loads(text)['job']['description']}")
        return 0

    usual = CLUSTER_RECIPE if options.sites else DEFAULT_RECIPE
    name = usual if options.recipe is None else options.recipe.removesuffix(".toml")
    output = options.output or Path("run.toml" if options.sites else f"{name}.toml")
    if os.path.lexists(output):
        raise already_exists(output)
    inputs = Inputs(**{field.name: getattr(options, field.name) for field in fields(Inputs)})
    draft = draft_of(name, output, inputs)
    draft.write()
    if inputs != Inputs():  # the recipes themselves have been checked
        print_findings(findings.check(load_config(output), findings.PLAN))
    commands = textwrap.indent(draft.command, "  ")
    print(*draft.remarks, f"Wrote {output}. Review its settings, then run:\n\n{commands}", sep="\n")
    return 0


def draft_of(recipe: str, output: Path, inputs: Inputs) -> Draft:
    """Return what `init` writes to ``output``. Raises UserError."""
    known = recipes()
    if recipe not in known:
        raise UserError(f'RECIPE: unknown recipe "{recipe}"; choose one of {", ".join(known)}')
    return build(recipe, known[recipe], output, inputs)
