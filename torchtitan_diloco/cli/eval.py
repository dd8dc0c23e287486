"""``torchtitan-diloco eval``: measure the held-out loss and perplexity of a run's global model."""

import json
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import tyro

from torchtitan_diloco.cli.arguments import ISLAND_ID, Parser, shown
from torchtitan_diloco.cli.export import AverageOption, select
from torchtitan_diloco.config.parsing.expansion import require_expanded
from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.scores import (
    Score,
    describe_held_out_loss,
    scores,
    source_fields,
    with_perplexity,
)
from torchtitan_diloco.store.folder import RunPaths
from torchtitan_diloco.workflows.check.inputs import overlap_warnings

if TYPE_CHECKING:
    from torchtitan_diloco.workflows.export.checkpoints import Checkpoint


@dataclass(kw_only=True, slots=True)
class Eval:
    """Measure the held-out loss and perplexity of the global parameters in a run's latest checkpoint.

    Runs in one process, on a GPU if there is one. Relative paths in the run's configuration start at the working
    directory.
    """

    run: Annotated[Path, tyro.conf.Positional, shown("RUN")]
    """The run's folder or TOML file, the folder of its hub, or the folder of one milestone."""
    data: Annotated[Path | None, shown("CORPUS", "validation.dataset_path, or the data.held_out share")] = (
        None
    )
    """The prepared corpus or the token files to evaluate on."""
    sequences: Annotated[int | None, shown("N", "validation.sequences, or all; with --data, all")] = None
    """Evaluate a fixed sample of this many sequences."""
    batch_size: Annotated[int, shown("N")] = 1
    """Sequences per forward pass."""
    island: Annotated[int | None, shown("N", "the most advanced"), ISLAND_ID] = None
    """The island whose checkpoint is read."""
    step: Annotated[int | None, shown("STEP", "the latest")] = None
    """Step of the checkpoint or milestone to evaluate."""
    average: AverageOption = None
    """Use the mean of the last N milestones, up to --step. `auto` takes the latest third, and less as the rate decays."""
    hub: tyro.conf.FlagCreatePairsOff[bool] = False
    """Read a milestone of the hub, even if an island has a checkpoint."""
    config: Annotated[
        Path | None, shown("FILE", f"RUN/{RunPaths.config}, or the settings in the checkpoint")
    ] = None
    """The TOML file that the run was started with. Only a checkpoint that lacks its settings needs one."""
    json: tyro.conf.FlagCreatePairsOff[bool] = False
    """Print the result as one JSON object."""


PARSER = Parser[Eval]("eval", Eval)


def measure(options: Eval) -> tuple["Checkpoint", Score, dict[str, Score]]:
    """Select a checkpoint, and return it with its score on the mixture and on each source. Raises UserError."""
    for flag, count in (("--sequences", options.sequences), ("--batch-size", options.batch_size)):
        if count is not None and count < 1:
            raise UserError(f"{flag}: must be at least 1, not {count}")
    chosen, config = select(
        options.run, options.config, options.island, options.step, options.hub, options.average
    )
    from torchtitan_diloco.data.reading.held_out import HeldOutSet

    first = config.islands[0].id if config.islands else 0
    config = for_island(config, first if chosen.island is None else chosen.island)
    source = "validation.dataset_path" if config.validation.dataset_path else "data.sources"
    own_tokenizer = [] if chosen.record(tokenizer=False) else ["model.hf_assets_path"]
    require_expanded(config, [*own_tokenizer, *([] if options.data else [source])])
    data = HeldOutSet(corpus=str(options.data), setting="--data") if options.data else HeldOutSet.of(config)
    if data is None:
        raise UserError(
            "--data: this run validates on neither a data.held_out share nor a prepared corpus; give a corpus made with "
            "`torchtitan-diloco data prepare`"
        )
    for warning in overlap_warnings(config, data.corpus, data.setting) if data.corpus else ():
        print(f"warning: {warning}", file=sys.stderr)
    from torchtitan_diloco.workflows.export.evaluate import evaluate_mixture

    return chosen, *evaluate_mixture(chosen, config, data, options.batch_size, options.sequences)


def main(argv: list[str]) -> int:
    """Returns 0. Raises UserError."""
    options, _ = PARSER.parse(argv)
    chosen, (loss, tokens), sources = measure(options)
    if options.json:
        where: dict[str, object] = {
            "island": chosen.island,
            "step": chosen.step,
            "checkpoint": str(chosen.folder),
        }
        where |= {"averaged_steps": chosen.averaged_steps} if chosen.earlier else {}
        print(json.dumps({**scores(loss), "tokens": tokens, **source_fields(sources), **where}))
    else:
        source = chosen.describe() if chosen.earlier else f"checkpoint {chosen.folder}"
        print(f"{describe_held_out_loss(loss, chosen.step)}\n{tokens:,} tokens, {source}")
        for name, score in sources.items() if len(sources) > 1 else ():
            print(f"  {name}: {with_perplexity(score.loss)}, {score.tokens:,} tokens")
    return 0
