"""``torchtitan-diloco init``: write a starting TOML file from a bundled recipe."""

import shlex
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import tyro

from torchtitan_diloco import assets
from torchtitan_diloco.cli.arguments import Parser, shown, shown_as_output
from torchtitan_diloco.errors import UserError

RECIPES = Path(assets.__file__).parent / "configs"
"""Links to the files in train_configs/. The first line of each is a comment with the command that runs it."""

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
    known = recipes()
    if options.list:
        if options.recipe is not None or options.output is not None:
            raise UserError("--list writes no file; use it without RECIPE and --output")
        width = max(map(len, known))
        for name, text in known.items():
            print(f"{name:<{width}}  {tomllib.loads(text)['job']['description']}")
        return 0

    name = DEFAULT_RECIPE if options.recipe is None else options.recipe.removesuffix(".toml")
    if name not in known:
        raise UserError(f'RECIPE: unknown recipe "{name}"; choose one of {", ".join(known)}')
    output = options.output or Path(f"{name}.toml")
    if not str(output).isprintable():  # The path goes into a TOML comment.
        raise UserError(f"--output: {str(output)!r} contains an unprintable character; choose another name")
    text = known[name].replace(f"train_configs/{name}.toml", shlex.quote(str(output)))
    _create(output, text)
    command = text.partition("\n")[0].removeprefix("# ")
    print(f"Wrote {output}. Review its settings, then run:\n\n  {command}")
    return 0


def _create(path: Path, text: str) -> None:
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
