"""Continue a prompt with the user's own model and tokenizer, which ``transformers`` does not have."""

from itertools import islice, takewhile

import torch

from torchtitan_diloco.assets import resolve
from torchtitan_diloco.checkpoint.model_record import trained_with_bos
from torchtitan_diloco.config.own_tokenizer import own_tokenizer
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.preparing.tokenizer import open_tokenizer
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.export.checkpoints import Checkpoint, reading
from torchtitan_diloco.export.trained import TrainedModel
from torchtitan_diloco.titan.generate_catalog import base_config
from torchtitan_diloco.titan.scoring import Scorer


def continue_text(
    checkpoint: Checkpoint,
    config: RunConfig,
    prompt: str,
    tokens: int,
    temperature: float,
    top_k: int,
    seed: int,
) -> str | None:
    """Return the prompt and at most ``tokens`` more, or None if ``transformers`` can run the model. Raises UserError."""
    trained = TrainedModel.of(checkpoint, config)
    is_described = trained.declared_shape().name or trained.config.model.hf_fields
    if is_described and not trained.not_in_transformers() and trained.model.fits_hf():
        return None
    config = trained.config
    folder = resolve(config.model.hf_assets_path)
    if own_tokenizer(config) and not trained.has_sources:
        # The class may read files that the checkpoint does not keep.
        original = resolve(trained.record.settings["model"]["hf_assets_path"]) if trained.record else folder
        path = original if original.is_dir() else folder
        try:
            tokenizer = base_config(config.job.base).tokenizer.build(tokenizer_path=str(path))
        except OSError as error:
            raise UserError(
                f"RUN: the tokenizer of job.base lacks a file ({error}); copy {original} here"
            ) from error
    else:
        tokenizer = open_tokenizer(folder)
    ids = tokenizer.encode(
        prompt, add_bos=trained_with_bos(trained.record, config) is not False, add_eos=False
    )
    with reading(checkpoint):
        scorer = Scorer(config, trained.model.global_parameters(checkpoint))
    torch.manual_seed(seed)
    stop = getattr(tokenizer, "end_id", tokenizer.eos_id)
    added = takewhile(lambda token: token != stop, scorer.sample(ids, temperature, top_k))
    return str(tokenizer.decode([*ids, *islice(added, tokens)]))
