"""Recognize work that an earlier execution of a notebook's cell has done."""

import filecmp
import json
import os
import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import tomli

from torchtitan_diloco.config.defaults import KEPT_KEYS, KEYS
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.expansion import as_written
from torchtitan_diloco.config.parsing.reader import island_configs
from torchtitan_diloco.config.parsing.toml_text import changed_keys, written_values
from torchtitan_diloco.config.schema.fields import items
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.summary.island_log import has_pending_request
from torchtitan_diloco.store.folder import RunPaths, StepPaths
from torchtitan_diloco.store.migrations.settings import text_of_0_6
from torchtitan_diloco.store.model_record import AVERAGED, EXPORTED_BY
from torchtitan_diloco.util.files import files_below

_TRAINED_TOKENIZER = re.compile(r"(?<=-tokenizer-)[0-9a-f]{8}$")
"""The digest in the name of a tokenizer that `init` has trained. It depends on the release of ``tokenizers``."""


def is_earlier_starting_file(file: Path, text: str, recipe: str) -> bool:
    """Return whether an earlier `init` wrote ``file`` for this text from the TOML ``recipe``. That run must resume."""
    with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
        written = tomli.loads(file.read_text(encoding="utf-8-sig"))
        return text_of_0_6(written, tomli.loads(recipe)) == as_written(os.path.expanduser(text))
    return False


def edits_of(file: Path, toml: str) -> list[str] | None:
    """Return the keys in which ``file`` differs from the ``toml`` that `init` would write to it now.

    Returns None unless `init` wrote the file for the same arguments. What it derives from them may change with any release,
    and a script must still resume its run.
    """
    with suppress(OSError, ValueError, TypeError, AttributeError):
        written = written_values(file.read_text(encoding="utf-8-sig"))
        wanted = written_values(toml)
        if _arguments(written) == _arguments(wanted):
            return changed_keys(written, wanted)
    return None


def _arguments(settings: Mapping[str, Any]) -> list[Any]:
    """Return the settings that repeat the arguments of `init`. The description names the recipe."""
    tokenizer = _TRAINED_TOKENIZER.sub("", settings.get("model.hf_assets_path", ""))
    texts = [
        (source["prepare_from"], source.get("text_key"), source.get("format"))
        for source in settings.get("data.sources", [])
        if "prepare_from" in source
    ]
    return [settings.get("job.description"), settings.get("model.hf_config"), tokenizer, texts]


def is_trained(folder: Path, argv: list[str]) -> bool:
    """Return whether ``folder`` holds a successful run with the settings and data of this `run` command."""
    from torchtitan_diloco.cli.run import PARSER, request_of
    from torchtitan_diloco.observe.summary.folder import read_folders
    from torchtitan_diloco.observe.views.alerts import has_diverged
    from torchtitan_diloco.workflows.run.launch import prepare_data

    options, overrides = PARSER.parse(argv)
    request = request_of(
        options.file, overrides, islands=None, ranks=options.ranks, max_restarts=0, fresh=False
    )
    with suppress(UserError, OSError, ValueError, KeyError):  # `run` reports what is wrong with the folder
        record = json.loads(RunPaths(folder).launch_record.read_bytes())
        before = load_config(RunPaths(folder).config).config
        run = read_folders(folder)
        return (
            _is_same_run(before, request.config, request.defaulted)
            and record["ranks"] == list(request.ranks.values())
            and all(run.summaries()[island].state == "done" for island in request.ranks)
            and not has_diverged(run)
            and not any(map(has_pending_request, RunPaths(folder).island_folders().values()))
            and record["digests"]["data"] == prepare_data(request.config, request.ranks).manifests
        )
    return False


def _is_same_run(before: RunConfig, now: RunConfig, defaulted: Collection[str]) -> bool:
    """Compare two runs' settings, apart from the defaults that follow the release and what the corpora's digests show."""
    ignored = {"island.amend", "job.edition", *(KEYS - set(KEPT_KEYS)).intersection(defaulted)}

    def compared(config: RunConfig) -> dict[str, Any]:
        return {key: value for key, value in items(config) if key not in ignored and not key.endswith(".bos")}

    return compared(before) == compared(now)


def model_inputs(config: RunConfig) -> dict[str, str]:
    """Return the paths from which any island takes its weights, shape or tokenizer, each with its setting."""
    paths = {}
    for own in (config, *island_configs(config)):
        paths[own.model.hf_assets_path] = "model.hf_assets_path"
        paths[own.model.hf_config or ""] = "model.hf_config"
        paths[own.checkpoint.initial_load_path or ""] = "checkpoint.initial_load_path"
    paths.pop("", None)
    return paths


def is_own_export(folder: Path) -> bool:
    """Return whether this package wrote the weights in ``folder``, as opposed to ``save_pretrained`` or a download."""
    with suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
        index = json.loads((folder / "model.safetensors.index.json").read_bytes())
        return bool(EXPORTED_BY.items() <= index["metadata"].items())
    return StepPaths(folder).model_record.is_file()


def replace_export(old: Path, new: Path, overwrite: bool, inputs: Mapping[str, str]) -> None:
    """Make ``old`` hold the export ``new``. A replaced one moves beside ``new``. Raises UserError, and then keeps it.

    ``inputs`` are the run's `model_inputs`, which are never replaced.
    """
    had, has = ({str(file.relative_to(top)) for file in files_below(top)} for top in (old, new))
    equal, _, _ = filecmp.cmpfiles(old, new, has, shallow=False)
    if set(equal) == has:
        return
    for path, setting in inputs.items():
        if Path(path).resolve().is_relative_to(old.resolve()):
            raise UserError(f"output: the run reads {old} as its {setting}; name a new folder")
    if not is_own_export(old):
        raise UserError(
            f"output: {old} exists and is not marked as an export of torchtitan-diloco; name a new folder"
        )
    if not overwrite:
        raise UserError(
            f"output: {old} exists and holds another model; name a new folder, or give overwrite=True"
        )
    if others := sorted(had - has - {AVERAGED}):
        raise UserError(
            f"output: {old} also holds {others[0]}, which would be lost; move that away, or name a new folder"
        )
    replaced = new.with_name("replaced")
    try:
        old.rename(replaced)
        new.rename(old)
    except BaseException:  # also Ctrl-C, after which the caller deletes everything beside `new`
        if not old.exists():
            replaced.rename(old)
        raise
