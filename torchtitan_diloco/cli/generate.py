"""``torchtitan-diloco generate``: continue a prompt with a run's global model."""

import logging
import math
import sys
from contextlib import suppress
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated, Any

import tyro

from torchtitan_diloco.cli.arguments import ISLAND_ID, Parser, shown
from torchtitan_diloco.cli.export import AverageOption, is_export, select
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.migrations.exports import tokenizer_loader
from torchtitan_diloco.util.versions import INSTALL_TRANSFORMERS
from torchtitan_diloco.workflows.run.signals import interruptible

if TYPE_CHECKING:
    from torchtitan_diloco.workflows.export.checkpoints import Checkpoint

TOP_K = 50


@dataclass(kw_only=True, slots=True)
class Generate:
    """Continue a prompt with the global parameters in a run's latest checkpoint, and print the whole text.

    The command exports the model to $TMPDIR and runs it with `transformers`, on a GPU if there is one. For a large model or
    many prompts, export once and give that folder. Of the model's generation_config.json, only the special tokens apply.
    If that package is missing, or lacks the run's model or tokenizer, they run as in training, without a key-value cache.
    """

    run: Annotated[Path, tyro.conf.Positional, shown("RUN")]
    """The run's folder or TOML file, the folder of its hub or of one milestone, or a Hugging Face export."""
    prompt: Annotated[str, shown("TEXT")]
    """The text to continue. No chat template is applied."""
    max_new_tokens: Annotated[int, shown("N")] = 50
    """The most tokens to add."""
    temperature: Annotated[float, shown("T")] = 0.8
    """Randomness of the choice among the 50 likeliest tokens. With 0, the likeliest one is taken."""
    seed: Annotated[int, shown("N")] = 0
    """Seed of that choice."""
    island: Annotated[int | None, shown("N", "the most advanced"), ISLAND_ID] = None
    """The island whose checkpoint is read."""
    step: Annotated[int | None, shown("STEP", "the latest")] = None
    """Step of the checkpoint or milestone."""
    average: AverageOption = None
    """Use the mean of the last N milestones, up to --step. `auto` takes the latest third, and less as the rate decays."""


PARSER = Parser[Generate]("generate", Generate)


def generate(options: Generate) -> str:
    """Return the prompt and its continuation. Raises UserError."""
    if not options.prompt:
        raise UserError("--prompt: is empty; give the beginning of a text")
    if options.max_new_tokens < 1:
        raise UserError(f"--max-new-tokens: must be at least 1, not {options.max_new_tokens}")
    if not 0 <= options.temperature < math.inf:
        raise UserError(f"--temperature: must be a number of at least 0, not {options.temperature}")
    if is_export(options.run):
        if (options.island, options.step, options.average) != (None, None, None):
            raise UserError(
                f"--average, --island and --step: {options.run} is an export of one model; leave them out"
            )
        if not (options.run / "config.json").is_file():
            raise UserError(
                f"RUN: the export {options.run} has no config.json, so transformers cannot load it; give the run's "
                "folder, or an export with --format hf"
            )
        if find_spec("transformers") is None:
            raise UserError(f"generate needs transformers; run `{INSTALL_TRANSFORMERS}` in the checkout")
        return _continue(options.run, options)
    chosen, config = select(options.run, None, options.island, options.step, False, options.average)
    if chosen.earlier:
        print(f"reading {chosen.describe()}", file=sys.stderr, flush=True)
    with interruptible():
        return _continue_checkpoint(chosen, config, options)


def _continue_checkpoint(chosen: "Checkpoint", config: RunConfig, options: Generate) -> str:
    """Use ``transformers``, which has a key-value cache, if an export is the trained model."""
    from torchtitan_diloco.titan import cpu

    cpu.install()
    from torchtitan_diloco.workflows.export.evaluate import continue_text
    from torchtitan_diloco.workflows.export.hf_assets import NotForTransformers
    from torchtitan_diloco.workflows.export.model import TrainedModel
    from torchtitan_diloco.workflows.export.weights import write

    trained = TrainedModel.of(chosen, config)
    is_described = trained.declared_shape().name or trained.config.model.hf_fields
    if is_described and find_spec("transformers"):
        with suppress(NotForTransformers), TemporaryDirectory(prefix="torchtitan-diloco-") as scratch:
            folder = Path(scratch, "model")
            for warning in write(chosen, trained, folder, "hf", "float32").warnings:
                print(f"warning: {warning}", file=sys.stderr)
            return _continue(folder, options)
    settings = (options.max_new_tokens, options.temperature, TOP_K, options.seed % (1 << 64))
    return continue_text(chosen, trained, options.prompt, *settings)


def _continue(folder: Path, options: Generate) -> str:
    import torch
    import transformers

    from torchtitan_diloco.config.tokenizer import read_config

    transformers.logging.disable_progress_bar()
    # It warns if a model with Llama 3.1's RoPE scaling declares a short context, which changes no output.
    transformers.logging.get_logger("transformers.modeling_rope_utils").setLevel(logging.ERROR)
    loader: Any = getattr(
        transformers, tokenizer_loader(read_config(folder / "tokenizer_config.json", "RUN"))
    )
    try:
        tokenizer = loader.from_pretrained(folder, trust_remote_code=False)
        model: Any = transformers.AutoModelForCausalLM.from_pretrained(folder, trust_remote_code=False)
    except (OSError, ValueError) as error:
        raise UserError(
            f"RUN: transformers cannot load the model of {options.run} ({error}); see docs/guides/models.md#export"
        ) from error
    model.to("cuda" if torch.cuda.is_available() else "cpu")
    # An export keeps its base model's settings. A repetition penalty among them would hide a model that loops.
    inherited = model.generation_config
    model.generation_config = transformers.GenerationConfig(
        bos_token_id=inherited.bos_token_id, eos_token_id=inherited.eos_token_id
    )
    sampling = (
        {"temperature": options.temperature, "top_k": TOP_K, "top_p": 1.0} if options.temperature else {}
    )
    torch.manual_seed(options.seed % (1 << 64))
    (ids,) = model.generate(
        **tokenizer(options.prompt, return_tensors="pt").to(model.device),
        max_new_tokens=options.max_new_tokens,
        pad_token_id=tokenizer.eos_token_id,
        do_sample=bool(sampling),
        **sampling,
    )
    return str(tokenizer.decode(ids, skip_special_tokens=True))


def main(argv: list[str]) -> int:
    """Returns 0. Raises UserError."""
    options, _ = PARSER.parse(argv)
    print(generate(options))
    return 0
