"""Quantize a model's config on TorchTitan 0.3."""

from typing import Any

from torchtitan.components import quantization as theirs
from torchtitan.models.utils import validate_converter_order

from torchtitan_diloco.config.schema.run import RunConfig


def converters(config: RunConfig) -> list[Any]:
    """Configs of TorchTitan's model converters, in the order of model.converters."""
    dense, experts = config.quantize.linear, config.quantize.grouped_mm
    compiled = config.compile.enable and "model" in config.compile.components
    made = {
        "quantize.linear.float8": lambda: theirs.Float8LinearConverter.Config(
            recipe_name=dense.float8.recipe_name,
            filter_fqns=list(dense.float8.filter_fqns),
            emulate=dense.float8.emulate,
            model_compile_enabled=compiled,
        ),
        "quantize.linear.mx": lambda: theirs.MXFP8LinearConverter.Config(
            fqns=list(dense.mx.fqns), model_compile_enabled=compiled
        ),
        "quantize.grouped_mm.float8": lambda: theirs.Float8GroupedExpertsConverter.Config(
            model_compile_enabled=compiled
        ),
        "quantize.grouped_mm.mx": lambda: theirs.MXFP8GroupedExpertsConverter.Config(
            recipe_name=experts.mx.recipe_name,
            pad_multiple=experts.mx.pad_multiple,
            model_compile_enabled=compiled,
        ),
    }
    return [made[name]() for name in config.model.converters]


def convert(model: Any, conversions: list[Any]) -> Any:
    """Return a model's config after the conversions of `converters`."""
    validate_converter_order(conversions)
    for conversion in conversions:
        model = conversion.build().convert(model)
    return model
