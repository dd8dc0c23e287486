"""Continue a prompt with the model and the tokenizer of training, where ``transformers`` does not have them."""

from itertools import islice, takewhile

import torch

from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config.schema.own_tokenizer import own_tokenizer
from torchtitan_diloco.data.preparing.tokenizer import open_tokenizer
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.generate_catalog import base_config
from torchtitan_diloco.titan.model.scoring import Scorer
from torchtitan_diloco.workflows.export.checkpoints import Checkpoint, reading
from torchtitan_diloco.workflows.export.trained import TrainedModel, trained_with_bos


def continue_text(
    checkpoint: Checkpoint,
    trained: TrainedModel,
    prompt: str,
    tokens: int,
    temperature: float,
    top_k: int,
    seed: int,
) -> str:
    """Return the prompt and at most ``tokens`` more. Raises UserError."""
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
