"""TorchTitan's model spec from our [model], [quantize] and the expert-parallel backend. Imports TorchTitan lazily."""

import importlib
from dataclasses import replace
from typing import Any

from torchtitan_diloco.config.schema.catalog import ATTENTION_SUFFIXES, flavor_shape
from torchtitan_diloco.config.schema.run import ModelConfig, ParallelismConfig, RunConfig
from torchtitan_diloco.config.schema.titan_names import TRANSFORMERS, is_user_base, text_models
from torchtitan_diloco.config.shape import configured_shape, custom_keys
from torchtitan_diloco.config.validation.titan import removed_models
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan import hf
from torchtitan_diloco.titan.generate_catalog import base_config, inspected_base
from torchtitan_diloco.titan.model.registry import comm_backend, families, flavors, spec_builder
from torchtitan_diloco.titan.sections import refused_by_torchtitan
from torchtitan_diloco.util.versions import TITAN_03


def island_base(config: RunConfig) -> Any:
    """Return a new `base_config` for this island's model and trainer, or None without job.base. Raises UserError."""
    if not config.job.base:
        return None
    parallelism = None if config.model.name == TRANSFORMERS else config.parallelism
    return base_config(config.job.base, parallelism, as_03=config.model.flavor_version == "0.3")


def shared_base(config: RunConfig) -> Any:
    """Return an `island_base` of the user's function that the caller must not change, or None without such a function."""
    if not is_user_base(config.job.base):
        return None
    base = inspected_base(config)
    if not TITAN_03:
        from torchtitan_diloco.titan.model.flavors import sharding_options

        is_sharded_alike = all(each == sharding_options(config.parallelism) for each in base.shardings)
        if config.model.flavor_version == "0.3" or not is_sharded_alike:
            return island_base(config)
    return base


def run_model(config: RunConfig, converts: bool = True, base: Any = None) -> Any:
    """The model spec of a run: that of job.base, with its conversions, where the settings name the same model.

    Without ``converts``, the same model comes without the conversions of model.converters. A caller that already has
    an `island_base` passes it as ``base``, whose model may be changed.

    Raises:
        UserError: as `model_spec`, and as `island_base`.
    """
    plain = replace(config, model=replace(config.model, converters=[]))
    if not TITAN_03 and (problems := list(removed_models(config if converts else plain))):
        raise UserError("\n".join(problems))
    if config.model.name == TRANSFORMERS:
        return hf.model_spec(config.model)
    base = base or island_base(config)
    if base is None or not is_model_of_base(config, base):
        return model_spec(
            config.model,
            config.parallelism.expert_parallel_comm_backend,
            converters(config) if converts else [],
            config.parallelism,
        )
    return _sized(base.model_spec, config.model)


def is_model_of_base(config: RunConfig, base: Any) -> bool:
    """Whether the settings name the model of ``base``, TorchTitan's own config of job.base."""
    spec = base.model_spec
    named = (config.model.name, config.model.flavor, config.parallelism.expert_parallel_comm_backend)
    rebuilt = config.model.converters or custom_keys(config.model)
    return not rebuilt and named == (spec.name, spec.flavor, comm_backend(spec))


def model_spec(
    model: ModelConfig,
    moe_comm_backend: str = "standard",
    conversions: list[Any] | None = None,
    parallelism: ParallelismConfig | None = None,
) -> Any:
    """A fresh TorchTitan ``ModelSpec`` (trainers mutate theirs). Since 0.4, TorchTitan builds it for one ``parallelism``.

    Raises:
        UserError: unknown model or flavor, listing the choices; a conversion that this machine cannot do.
    """
    from torchtitan.models.common.decoder import Decoder

    if model.name not in families():
        raise UserError(
            f'model.name: TorchTitan has no model "{model.name}"; there are {", ".join(families())}'
        )
    try:
        module = importlib.import_module(f"torchtitan.models.{model.name}")
    except ModuleNotFoundError as e:
        raise UserError(
            f'model.name: TorchTitan\'s "{model.name}" needs the package "{e.name}"; install it'
        ) from e
    parallelism = parallelism or ParallelismConfig()
    known = flavors(module)
    flavor = model.flavor
    options: dict[str, Any] = {}
    suffix = next((s for s in ATTENTION_SUFFIXES if flavor.endswith(s)), None)
    if flavor not in known and suffix:
        flavor, options = flavor.removesuffix(suffix), {"attn_backend": ATTENTION_SUFFIXES[suffix]}
    if flavor not in known:
        raise UserError(
            f'model.flavor: model "{model.name}" has no flavor "{model.flavor}"; there are {", ".join(known)}'
        )
    if moe_comm_backend != "standard":
        if (
            not any(shape.experts for each in known if (shape := flavor_shape(model.name, each)))
            and model.name in text_models()
        ):
            raise UserError(
                f'parallelism.expert_parallel_comm_backend = "{moe_comm_backend}": model "{model.name}" '
                'has no experts; set it to "standard"'
            )
        if TITAN_03:  # later versions need the batch size: see `flavors.apply_settings`
            options["moe_comm_backend"] = moe_comm_backend
    if conversions and not custom_keys(model):
        options["converters"] = conversions
    with refused_by_torchtitan("model.converters" if conversions else "model"):
        spec = spec_builder(module, parallelism)(flavor, **options)
    if not isinstance(spec.model, Decoder.Config):
        raise UserError(f'model.name: "{model.name}" is not a decoder language model')
    if custom_keys(model):
        _customize(spec, model, options.get("attn_backend", "flex"), conversions or [], parallelism)
    return _sized(spec, model)


def _customize(
    spec: Any, model: ModelConfig, attn_backend: str, conversions: list[Any], parallelism: ParallelismConfig
) -> None:
    """Rebuild the layers in the configured shape, then convert them."""
    from torchtitan_diloco.titan.model.shape import reshape, shape_of

    reshape(
        spec.model,
        configured_shape(shape_of(spec.model), model),
        attn_backend,
        parallelism.enable_sequence_parallel,
    )
    if TITAN_03:
        from torchtitan_diloco.titan.v03 import conversions as internals
    else:
        from torchtitan_diloco.titan.installed import internals  # type: ignore[no-redef]

    with refused_by_torchtitan("model.converters"):
        spec.model = internals.convert(spec.model, conversions)


def converters(config: RunConfig) -> list[Any]:
    """Configs of TorchTitan's model converters, in the order of model.converters."""
    if not config.model.converters:
        return []
    if TITAN_03:
        from torchtitan_diloco.titan.v03.conversions import converters as configure
    else:
        from torchtitan_diloco.titan.model.flavors import converters as configure

    return configure(config)


def _sized(spec: Any, model: ModelConfig) -> Any:
    """Return ``spec`` with the configured vocabulary size, number of layers and routing bias."""
    layers = spec.model.layers
    if model.n_layers > len(layers):
        raise UserError(
            f"model.n_layers: this model has {len(layers)} layers; set it to at most that, or to 0"
        )
    if model.n_layers:
        del layers[model.n_layers :]
        if hasattr(spec.model, "n_layers"):
            spec.model.n_layers = model.n_layers
    if model.vocab_size:
        _set_vocabulary(spec, model.vocab_size)
    if not model.expert_bias:
        from torchtitan.models.common.moe import MoE

        for _, moe, *_ in spec.traverse(MoE.Config):
            moe.load_balance_coeff = None
    return spec


def _set_vocabulary(spec: Any, size: int) -> None:
    if not hasattr(spec.model.tok_embeddings, "num_embeddings") or not hasattr(
        spec.model.lm_head, "out_features"
    ):
        raise UserError(
            f'model.vocab_size: the vocabulary of model "{spec.name}" cannot be changed; set it to 0'
        )
    spec.model.vocab_size = size
    spec.model.tok_embeddings.num_embeddings = size
    spec.model.lm_head.out_features = size
    for layer in (*spec.model.layers, *(getattr(spec.model, "mtp_layers", None) or ())):
        router = getattr(layer.feed_forward, "router", None)
        if router is not None and hasattr(router, "vocab_size"):  # hash routing
            router.vocab_size = size
