"""From our configuration to TorchTitan's: fills every field of a ``Trainer.Config`` subclass.

TorchTitan is imported inside the functions: it costs seconds, and on a CPU the caller installs its device first.
"""

import math
from dataclasses import fields
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.schema.catalog import lacks_tokenizer_files
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.config.tokenizer import tokenizer_folder
from torchtitan_diloco.config.validation.titan import require_supported
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.generate_catalog import inspected_base, values_of
from torchtitan_diloco.titan.model.spec import is_model_of_base, island_base, run_model
from torchtitan_diloco.titan.own_code.classes import class_of, extended, is_own, reads_own_data
from torchtitan_diloco.titan.sections import changed_keys, refused_by_torchtitan, require_places
from torchtitan_diloco.util.versions import TITAN_03


def trainer_config(
    cls: type,
    config: RunConfig,
    *,
    base: Any = None,
    checkpoint_cls: type | None = None,
    metrics_cls: type | None = None,
    validator_cls: type | None = None,
    **replace: Any,
) -> Any:
    """An instance of ``cls``, a subclass of ``torchtitan.trainer.Trainer.Config``.

    It starts from the config of job.base. Where that has a class of the user's, the result derives from that class, and
    has the fields and the behaviour of ours too.

    Args:
        cls: Config class of the trainer.
        config: Checked configuration. Paths in it are resolved against the working directory.
        base: The `island_base` whose parts the result takes over; by default a new one.
        checkpoint_cls, metrics_cls, validator_cls: Component classes in place of TorchTitan's, each a subclass with
            a nested ``Config`` of its own (or that ``Config``); filled from ``config`` like TorchTitan's own.
        replace: Fields of ``cls`` given as they are, for instance ``dataloader=MyLoader.Config(...)``.

    Raises:
        UserError: unknown model, flavor or tokenizer, or a combination that TorchTitan refuses.
    """
    require_supported(config)
    from torchtitan.components.tokenizer import HuggingFaceTokenizer

    from torchtitan_diloco.titan.loaders.tokenizer import Tokenizer
    from torchtitan_diloco.titan.model.loss import with_z_loss

    if TITAN_03:
        from torchtitan_diloco.titan.v03.fields import fill_fields
    else:
        from torchtitan_diloco.titan.fields import fill_fields

    base = base or island_base(config)
    given = dict(replace)
    if "model_spec" not in given:
        given["model_spec"] = run_model(config, base=base)
    if "hf_assets_path" not in given:
        given["hf_assets_path"] = _assets_path(config)
    if "tokenizer" not in given and (not base or type(base.tokenizer) is HuggingFaceTokenizer.Config):
        given["tokenizer"] = Tokenizer.Config()
    given.setdefault("dump_folder", str(island_folder(config)))
    if "loss" not in given:
        given["loss"] = _loss(config, base, given["model_spec"].model.vocab_size)
    if config.loss.z_loss:
        given["loss"] = with_z_loss(given["loss"], config.loss.z_loss)

    if base and is_user_base(config.job.base):
        cls = extended(cls, type(base if TITAN_03 else base.original))
    validator = _validator_class(config, base, validator_cls)
    classes = {"checkpoint": checkpoint_cls, "metrics": metrics_cls, "validator": validator}
    fill_fields(cls, config, base, classes, given)
    with refused_by_torchtitan():
        return cls(**_fields_of_base(cls, base) | given)


def _fields_of_base(cls: type, base: Any) -> dict[str, Any]:
    """Return the fields of ``cls`` that ``base`` has too. Those that no setting covers keep these values."""
    if not base:
        return {}
    names = [field.name for field in fields(cls) if field.init]
    return {name: getattr(base, name) for name in names if hasattr(base, name)}


def _loss(config: RunConfig, base: Any, vocabulary: int) -> Any:
    """Return the config of the loss: that of job.base if it is the user's or fits the model, and else cross-entropy."""
    from torchtitan.components.loss import ChunkedLossWrapper, CrossEntropyLoss

    unchanged = base and inspected_base(config)  # `run_model` may have resized the model of ``base``
    if base and (is_model_of_base(config, unchanged) or own_loss(config)):
        loss = _with_vocabulary(base.loss, vocabulary, config, unchanged)
    else:
        loss = ChunkedLossWrapper.Config(loss_fn=CrossEntropyLoss.Config(global_vocab_size=vocabulary))
    if isinstance(loss, ChunkedLossWrapper.Config):
        length = config.training.seq_len // config.parallelism.context_parallel_degree
        # The wrapper needs chunks of equal size.
        loss.num_chunks = config.loss.num_chunks or math.gcd(loss.num_chunks, length)
    elif config.loss.num_chunks:
        raise UserError("loss.num_chunks: the loss of job.base is not chunked; remove this key")
    return loss


def _validator_class(config: RunConfig, base: Any, wanted: type | None) -> type | None:
    """Return ``wanted``, unless the validator of job.base reads its own data. Raises UserError."""
    from torchtitan_diloco.titan.validation import OwnValidator

    if not (wanted and base and base.validator and reads_own_data(base.validator)):
        return wanted
    _require_validation_places(config, base)
    return OwnValidator


def _assets_path(config: RunConfig) -> str:
    """Return the tokenizer's folder. The user's function keeps its own spelling, and its tokenizer may need no files."""
    path = config.model.hf_assets_path
    if lacks_tokenizer_files(config):
        return path
    folder = tokenizer_folder(path)
    return path if is_user_base(config.job.base) and folder == Path(path) else str(folder)


def own_loss(config: RunConfig) -> str:
    """Return the name of the loss class of job.base if it is the user's, and otherwise ""."""
    if not is_user_base(config.job.base):
        return ""
    loss = inspected_base(config).loss
    return next(
        (class_of(each).__name__ for each in (getattr(loss, "loss_fn", loss), loss) if is_own(each)), ""
    )


def _with_vocabulary(loss: Any, size: int, config: RunConfig, base: Any) -> Any:
    """Give the loss of job.base the vocabulary's size, if the file changes that or tensor parallelism needs it."""
    inner = getattr(loss, "loss_fn", loss)
    if not hasattr(inner, "global_vocab_size"):
        return loss
    if config.parallelism.tensor_parallel_degree > 1 or size != base.model_spec.model.vocab_size:
        inner.global_vocab_size = size
    return loss


def _require_validation_places(config: RunConfig, base: Any) -> None:
    """Raise UserError if the file selects data for a validator that reads its own."""
    loader = getattr(base.validator, "dataloader", None) if TITAN_03 else None
    places = [field.name for part in filter(None, (base.validator, loader)) for field in fields(part)]
    names = ("dataset", "dataset_path", "steps", "sequences")
    changed = changed_keys(config, values_of(base), "validation", names)
    require_places("validation", changed, places, class_of(base.validator).__name__)
