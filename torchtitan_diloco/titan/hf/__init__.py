"""Train a causal language model of ``transformers``, through TorchTitan's backend for that package."""

from importlib.util import find_spec
from typing import Any

from torchtitan_diloco.config import hf_config
from torchtitan_diloco.config.schema.run import ModelConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util.versions import INSTALL_TRANSFORMERS


def model_spec(model: ModelConfig) -> Any:
    """Return the ``ModelSpec`` for ``model.hf_fields``.

    Raises:
        UserError: A package is missing, or the backend would compute something else than ``transformers``.
    """
    if find_spec("transformers") is None:
        raise UserError(
            f'model.hf_config: "{model.flavor}" needs transformers; run `{INSTALL_TRANSFORMERS}` in the checkout'
        )
    from torchtitan_diloco.titan.hf import backend, comparison

    fields = hf_config.fields_of(model)
    as_09 = model.hf_behavior == "0.9"
    if not as_09:  # such a run has passed the comparison of its own release
        comparison.require_same_logits(fields)
    return backend.model_spec(fields, as_09)
