"""``torchtitan-diloco export``: export a run's global parameters for TorchTitan or Hugging Face."""

import sys
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import tyro

from torchtitan_diloco.cli.arguments import ISLAND_ID, Parser, shown, shown_as_output
from torchtitan_diloco.cli.sources import is_run_file, run_folders
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.stored_defaults import trained_config
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.folder import MILESTONES, RunPaths, StepPaths
from torchtitan_diloco.store.milestones import is_milestone
from torchtitan_diloco.util.units import size
from torchtitan_diloco.workflows.run.signals import interruptible

if TYPE_CHECKING:
    from torchtitan_diloco.workflows.export.checkpoints import Average, Checkpoint

FORMATS = {
    "dcp": 'load it in TorchTitan with: checkpoint.initial_load_path = "{}"',
    "hf": 'load it in TorchTitan with: checkpoint.initial_load_path = "{}", initial_load_in_hf = true',
    "safetensors": "tensors use TorchTitan's names",
}
"""Usage hint for each format."""
AverageOption = Annotated[int | Literal["auto"] | None, shown("N|auto", "no mean")]


@dataclass(kw_only=True, slots=True)
class Export:
    """Export the global parameters from a run's latest checkpoint, for evaluation, release or another run.

    These are the parameters after the last sync, without later local steps. Training can continue during the export. The
    command needs no GPU or network, and memory for only a few layers.
    """

    run: Annotated[Path, tyro.conf.Positional, shown("RUN")]
    """The run's folder or TOML file, the folder of its hub, or the folder of one milestone."""
    to: Annotated[Path, shown_as_output("FOLDER")]
    """The folder to create. It appears only when the export is complete."""
    format: Annotated[
        Literal["dcp", "hf", "safetensors"] | None,
        shown("{dcp,hf,safetensors}", "hf if transformers has the same model, otherwise safetensors"),
    ] = None
    """`dcp` writes a TorchTitan checkpoint. `hf` writes a Hugging Face model folder with the tokenizer. `safetensors` is
    like `hf`, but keeps TorchTitan's tensor names.
    """
    dtype: Literal["float32", "bfloat16", "auto"] = "float32"
    """Data type of the exported tensors; float32 is exact. `auto` is the run's training.mixed_precision_param."""
    island: Annotated[int | None, shown("N", "the most advanced"), ISLAND_ID] = None
    """The island whose checkpoint is read."""
    step: Annotated[int | None, shown("STEP", "the latest")] = None
    """Step of the checkpoint or milestone to export."""
    average: AverageOption = None
    """Use the mean of the last N milestones, up to --step. `auto` takes the latest third, and less as the rate decays."""
    hub: tyro.conf.FlagCreatePairsOff[bool] = False
    """Read a milestone of the hub, even if an island has a checkpoint."""
    config: Annotated[
        Path | None, shown("FILE", f"RUN/{RunPaths.config}, or the settings in the checkpoint")
    ] = None
    """The TOML file that the run was started with. Only a checkpoint that lacks its settings needs one."""


PARSER = Parser[Export]("export", Export)


def run_config(run: Path, file: Path | None) -> RunConfig:
    """Load a run's configuration from ``file``, by default the one in its folder. Raises UserError."""
    return load_config(_config_file(run, file, required=True), needs_plugins=False).with_model().config


def _config_file(run: Path, file: Path | None, required: bool) -> Path:
    # A milestone or the hub's folder lies below the run's.
    inner = is_milestone(run) or (run / MILESTONES).is_dir()
    places = [RunPaths(place).config for place in (run, *(run.resolve().parents[:4] if inner else ()))]
    file = file or next(filter(Path.is_file, places), places[0])
    if not run.is_dir():
        raise UserError(f"RUN: there is no folder {run}")
    if required and not file.is_file():
        raise UserError(
            f"--config: there is no {file}; give the TOML file that the islands were started with"
        )
    return file


def is_export(folder: Path) -> bool:
    """Return whether a folder holds weights in one of the `FORMATS`, and is not part of a run."""
    has_weights = any(folder.glob("model*.safetensors")) or (folder / ".metadata").is_file()
    return has_weights and not (
        is_milestone(folder) or StepPaths(folder).commit_marker.exists() or RunPaths(folder).island_folders()
    )


def select(
    run: Path,
    file: Path | None,
    island: int | None,
    step: int | None,
    hub: bool,
    average: "Average | None" = None,
) -> tuple["Checkpoint", RunConfig]:
    """Select a checkpoint. Without a TOML file, return the configuration in its record. Raises UserError."""
    if isinstance(average, int) and average < 1:
        raise UserError(f"--average: must be at least 1 or `auto`, not {average}")
    if is_run_file(run):
        run, given = run_folders(run, island)[0], run
        if file is None and not RunPaths(run).config.is_file():  # which also has the overrides
            file = given
    if is_export(run):
        raise UserError(
            f"RUN: {run} holds an exported model, without the run's settings and held-out data; give the run's TOML "
            "file or its folder, <job.dump_folder>/<job.name>. `eval` measures the same parameters that `export` writes"
        )
    has_file = _config_file(run, file, required=file is not None).is_file()
    config = run_config(run, file) if has_file else RunConfig()
    from torchtitan_diloco.workflows.export.checkpoints import newest, newest_mean

    chosen = newest(run, config, island, step, hub)
    if not has_file:
        record = chosen.record(tokenizer=False)
        config = (
            trained_config(record, chosen.folder) if record and record.settings else run_config(run, file)
        )
        if config.semi_sync.traits.standalone:  # --island must choose among several
            chosen = newest(run, config, island, step, hub)
    if average:
        chosen = newest_mean(run, config, island, step, hub, average)
    if chosen.caveat:
        print(f"warning: {chosen.caveat}", file=sys.stderr, flush=True)
    return chosen, config


def main(argv: list[str]) -> int:
    """Returns 0. Raises UserError."""
    options, _ = PARSER.parse(argv)
    write_export(options)
    return 0


def write_export(options: Export) -> RunConfig:
    """Export the model, print how to load it, and return the run's configuration. Raises UserError."""
    run, to = options.run, options.to
    if to.exists():
        raise UserError(f"--output: {to} exists; name a new folder")
    if not to.absolute().parent.is_dir():
        raise UserError(f"--output: there is no folder {to.absolute().parent}; create it, or name another")
    chosen, config = select(run, options.config, options.island, options.step, options.hub, options.average)
    from torchtitan_diloco.workflows.export.weights import export

    print(f"reading {chosen.describe()}", flush=True)
    dtype = config.training.mixed_precision_param if options.dtype == "auto" else options.dtype
    with interruptible():
        done = export(chosen, config, to, options.format, dtype)
    assert done.format is not None
    print(f"{to}: {size(done.bytes)}, {dtype}; {FORMATS[done.format].format(to.absolute())}")
    if done.for_transformers:
        print(f'transformers: AutoModelForCausalLM.from_pretrained("{to.absolute()}")')
    for note in done.notes:
        print(f"note: {note}")
    for warning in done.warnings:
        print(f"warning: {warning}")
    return config
