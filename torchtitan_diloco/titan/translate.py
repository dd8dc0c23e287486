"""From our configuration to TorchTitan's: fills every field of a ``Trainer.Config`` subclass.

TorchTitan is imported inside the functions: it costs seconds, and on a CPU the caller installs its device first.
"""

import math
from typing import Any

from torchtitan_diloco.config.folders import island_folder, run_folder
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.tokenizer import tokenizer_folder
from torchtitan_diloco.config.validation.titan_version import require_supported
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.errors import refused_by_torchtitan
from torchtitan_diloco.titan.generate_catalog import base_config
from torchtitan_diloco.titan.model import is_model_of_base, model_spec, run_model
from torchtitan_diloco.titan.sections import config_class
from torchtitan_diloco.titan.version import V04

__all__ = ["island_folder", "model_spec", "run_folder", "trainer_config"]


def trainer_config(
    cls: type,
    config: RunConfig,
    *,
    checkpoint_cls: type | None = None,
    metrics_cls: type | None = None,
    optimizer_cls: type | None = None,
    lr_scheduler_cls: type | None = None,
    validator_cls: type | None = None,
    profiler_cls: type | None = None,
    loss_cls: type | None = None,
    **replace: Any,
) -> Any:
    """An instance of ``cls``, a subclass of ``torchtitan.trainer.Trainer.Config``.

    Args:
        cls: Config class of the trainer.
        config: Checked configuration. Paths in it are resolved against the working directory.
        checkpoint_cls, metrics_cls, ...: Component classes in place of TorchTitan's, each a subclass with a nested
            ``Config`` of its own (or that ``Config``); filled from ``config`` like TorchTitan's own.
        replace: Fields of ``cls`` given as they are, for instance ``dataloader=MyLoader.Config(...)``.

    Raises:
        UserError: unknown model, flavor or tokenizer, or a combination that TorchTitan refuses.
    """
    require_supported(config)
    from torchtitan.components.loss import ChunkedLossWrapper, CrossEntropyLoss
    from torchtitan.components.tokenizer import HuggingFaceTokenizer

    from torchtitan_diloco.titan.loss import with_z_loss
    from torchtitan_diloco.titan.tokenizer import Tokenizer

    if V04:
        from torchtitan_diloco.titan.v04.translate import fill_fields
    else:
        from torchtitan_diloco.titan.v03.translate import fill_fields

    c = config
    given = dict(replace)
    base = base_config(c.job.base) if c.job.base else None
    if "model_spec" not in given:
        given["model_spec"] = run_model(config)
    if "hf_assets_path" not in given:
        given["hf_assets_path"] = str(tokenizer_folder(c.model.hf_assets_path))

    for name in ("tokenizer", "override") if base else ():
        given.setdefault(name, getattr(base, name))
    if "tokenizer" not in replace and (not base or type(base.tokenizer) is HuggingFaceTokenizer.Config):
        given["tokenizer"] = Tokenizer.Config()
    given.setdefault("dump_folder", str(island_folder(config)))
    if "loss" not in given:
        vocabulary = given["model_spec"].model.vocab_size
        if base is not None and loss_cls is None and is_model_of_base(config, base):
            given["loss"] = _with_vocabulary(base.loss, vocabulary)
        else:
            inner = config_class(loss_cls or CrossEntropyLoss)(global_vocab_size=vocabulary)
            given["loss"] = ChunkedLossWrapper.Config(loss_fn=inner)
        if isinstance(loss := given["loss"], ChunkedLossWrapper.Config):  # it needs chunks of equal size
            length = c.training.seq_len // c.parallelism.context_parallel_degree
            loss.num_chunks = c.loss.num_chunks or math.gcd(loss.num_chunks, length)
        elif c.loss.num_chunks:
            raise UserError("loss.num_chunks: the loss of job.base is not chunked; remove this key")
    if c.loss.z_loss:
        given["loss"] = with_z_loss(given["loss"], c.loss.z_loss)
    classes = {
        "checkpoint": checkpoint_cls,
        "metrics": metrics_cls,
        "optimizer": optimizer_cls,
        "lr_scheduler": lr_scheduler_cls,
        "validator": validator_cls,
        "profiler": profiler_cls,
    }
    fill_fields(cls, config, base, classes, given)
    with refused_by_torchtitan():
        return cls(**given)


def _with_vocabulary(loss: Any, size: int) -> Any:
    """Adapt the loss of job.base to the configured vocabulary size."""
    inner = getattr(loss, "loss_fn", loss)
    inner.global_vocab_size = size
    return loss
