"""``torchtitan-diloco init``: write a starting TOML file from a bundled recipe."""

import os
import re
import shlex
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import tomli_w
import tyro

from torchtitan_diloco import assets
from torchtitan_diloco.cli.arguments import Parser, shown, shown_as_output
from torchtitan_diloco.config.parsing.expansion import as_written
from torchtitan_diloco.errors import UserError

RECIPES = Path(assets.__file__).parent / "configs"
"""Links to the files in train_configs/. The first line of each is a comment with the command that runs it."""

BUNDLED_TEXT = 'prepare_from = "bundled:kjv"'
"""The setting that --text replaces."""
TOKENS_PER_CHARACTER = 1.0
"""Tokens to train for each character of a short text. That is up to four epochs with the bundled tokenizer."""
LONG_TEXT = 1_000_000
"""Characters that suffice for every recipe."""

DEFAULT_RECIPE = "quickstart"
FIRST_RECIPES = (
    DEFAULT_RECIPE,
    "chat",
    "streaming",
    "decoupled",
    "llama3_8b",
    "14b_three_islands",
    "14b_decoupled",
)
"""The recipes that lead from a laptop to several clusters. Lists begin with these, and the variants follow by name."""


@dataclass(kw_only=True, slots=True)
class InitOptions:
    """Write a starting TOML file from a bundled recipe, and print the command that runs it."""

    recipe: Annotated[str | None, tyro.conf.Positional, shown("RECIPE", DEFAULT_RECIPE)] = None
    """Name of the recipe to copy."""
    output: Annotated[Path | None, shown_as_output("FILE", "RECIPE.toml")] = None
    """The file to create. An existing file is never overwritten."""
    text: Annotated[str | None, shown("PATH", "the recipe's own data")] = None
    """Train on this text, JSONL, CSV or Parquet file, or on a folder of them. A short text gets fewer steps."""
    list: tyro.conf.FlagCreatePairsOff[bool] = False
    """List the recipes and exit."""


PARSER = Parser[InitOptions]("init", InitOptions)


def recipes() -> dict[str, str]:
    """Return the TOML text of each bundled recipe, by name."""
    names = dict.fromkeys([*FIRST_RECIPES, *sorted(path.stem for path in RECIPES.glob("*.toml"))])
    return {name: (RECIPES / f"{name}.toml").read_text(encoding="utf-8") for name in names}


def main(argv: list[str]) -> int:
    """Run the command and return 0.

    Raises:
        UserError: The recipe is unknown, or the output file exists or cannot be written.
    """
    options, _ = PARSER.parse(argv)
    if options.list:
        if options.recipe is not None or options.output is not None or options.text is not None:
            raise UserError("--list writes no file; use it without RECIPE, --output and --text")
        known = recipes()
        width = max(map(len, known))
        for name, text in known.items():
            print(f"{name:<{width}}  {tomllib.loads(text)['job']['description']}")
        return 0

    name = DEFAULT_RECIPE if options.recipe is None else options.recipe.removesuffix(".toml")
    output = options.output or Path(f"{name}.toml")
    toml = starting_file(name, output, options.text)
    create(output, toml)
    command = toml.partition("\n")[0].removeprefix("# ")
    print(f"Wrote {output}. Review its settings, then run:\n\n  {command}")
    return 0


def starting_file(recipe: str, output: Path, text: str | None) -> str:
    """Return what `init` writes to ``output``. ``text`` is the path of the user's text, if any. Raises UserError."""
    known = recipes()
    if recipe not in known:
        raise UserError(f'RECIPE: unknown recipe "{recipe}"; choose one of {", ".join(known)}')
    if not str(output).isprintable():  # The path goes into a TOML comment.
        raise UserError(f"--output: {str(output)!r} contains an unprintable character; choose another name")
    replacements = {f"train_configs/{recipe}.toml": shlex.quote(str(output))}
    if text is not None:
        if BUNDLED_TEXT not in known[recipe]:
            raise UserError(
                f'--text: the recipe "{recipe}" does not tokenize text on first use; choose one that does, such as '
                f"{DEFAULT_RECIPE}, or leave out --text and name your data in the file"
            )
        if not text or not text.isprintable():
            raise UserError(f"--text: give the path of a file or folder, not {text[:60]!r}")
        text = os.path.expanduser(text)
        replacements |= _fewer_steps(known[recipe], _count_characters(text))
        replacements[BUNDLED_TEXT] = tomli_w.dumps({"prepare_from": as_written(text)}).strip()
        replacements["the bundled text"] = "your text"
        # The corpus is named after the run, so that runs on different texts can share a folder.
        replacements["data/kjv-"] = "data/{}-".format(re.sub(r"[^\w-]", "_", output.stem))
    # Replace in one pass, so that nothing inside the user's paths is replaced again.
    return re.sub("|".join(map(re.escape, replacements)), lambda found: replacements[found[0]], known[recipe])


def _fewer_steps(toml: str, characters: int) -> dict[str, str]:
    """Return the replacement that fits a recipe to a short text. A model that overfits would end as diverged."""
    recipe = tomllib.loads(toml)
    training = recipe["training"]
    if "tokens" in training:
        return {}
    sync = recipe["semi_sync"]
    tokens_per_step = training["local_batch_size"] * training["seq_len"] * sync["num_islands"]
    fewest = 2 * max(recipe["lr_scheduler"]["warmup_steps"], sync.get("sync_every", 1))
    steps = max(fewest, round(int(TOKENS_PER_CHARACTER * characters / tokens_per_step), -1))
    if steps >= training["steps"]:
        return {}
    return {f"\nsteps = {training['steps']}": f"\nsteps = {steps} # more would overfit so short a text"}


def _count_characters(text: str) -> int:
    """Count the characters of the user's text, up to ``LONG_TEXT``. Raises UserError if those cannot be read."""
    from torchtitan_diloco.data.preparing.documents import DocumentReader
    from torchtitan_diloco.data.preparing.sources import named_files

    characters = 0
    for _, file in named_files([text], "--text"):
        if not file.is_file():
            raise UserError(f"--text: there is no file or folder {text}")
        try:
            with DocumentReader(file, text_key="text", setting="--text") as reader:
                for piece in reader.pieces():
                    characters += len(piece)
                    if characters >= LONG_TEXT:
                        return LONG_TEXT
        except UserError as error:
            raise UserError(
                f"{error}\nIf the input needs options, make a corpus with `torchtitan-diloco data prepare`, and name "
                "that corpus in data.sources"
            ) from error
    return characters


def create(path: Path, text: str) -> None:
    """Write a new file, and leave no partial file behind if that fails."""
    try:
        path.touch(exist_ok=False)
        try:
            path.write_text(text, encoding="utf-8")
        except OSError:
            path.unlink()
            raise
    except FileExistsError:
        raise UserError(f"{path} already exists; choose another file with --output") from None
    except OSError as error:
        raise UserError(f"cannot write {path}: {error.strerror}; choose another file with --output") from None
