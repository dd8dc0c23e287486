"""Generate the catalog of TorchTitan's models and config function values, by TOML key.

``python -m torchtitan_diloco.titan.generate_catalog`` writes the table that `config/schema/catalog.py` reads.
"""

import importlib
import importlib.metadata
import inspect
import json
import pkgutil
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from functools import partial
from typing import Any
from unittest.mock import patch

from torchtitan_diloco.config.schema.fields import get, keys
from torchtitan_diloco.config.schema.run import ParallelismConfig, RunConfig
from torchtitan_diloco.config.schema.titan_names import (
    CATALOG_ADDITIONS,
    CATALOG_FILE,
    TEXT_MODELS,
    is_user_base,
    text_models,
)
from torchtitan_diloco.config.shape import Shape
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.model.registry import families, flavors, installed_bases, spec_builder
from torchtitan_diloco.titan.own_code.classes import (
    class_of,
    overridden,
)
from torchtitan_diloco.util.versions import INSTALL_03, INSTALL_04, TITAN_03


def base_functions() -> dict[str, Callable[[], Any]]:
    """Name for job.base -> TorchTitan's function, in the order of its modules."""
    found = {}
    for model in TEXT_MODELS:
        module = importlib.import_module(f"torchtitan.models.{model}.config_registry")
        for name, function in vars(module).items():
            ours = inspect.isfunction(function) and function.__module__ == module.__name__
            if ours and not name.startswith("_") and not inspect.signature(function).parameters:
                found[f"{model}.{name}"] = function
    return found


def base_config(name: str, parallelism: ParallelismConfig | None = None, as_03: bool = False) -> Any:
    """A fresh ``Trainer.Config`` from the function that job.base names.

    Since TorchTitan 0.4, that is a result of `bases.builtin_base` or `call_recipe` for an island with ``parallelism``.
    With ``as_03``, the user's function there gets TorchTitan's flavors as 0.3 defines them.

    Raises:
        UserError: no such function, or a package or file that it needs is missing on this machine.
    """
    if is_user_base(name):
        return _call_user_function(name, parallelism, as_03)
    function = (
        base_functions().get(name) if TITAN_03 else partial(installed_bases().builtin_base, name, parallelism)
    )
    if function is None:
        raise UserError(f'job.base: TorchTitan has no config function "{name}"')
    try:
        return function()
    except (ImportError, ValueError) as e:
        raise UserError(f'job.base = "{name}": {e} (refused by TorchTitan)') from e


def inspected_base(run: RunConfig) -> Any:
    """Like `base_config`, for callers that change nothing in the result. The user's function is called once for all."""
    name = run.job.base
    if not is_user_base(name):
        return base_config(name)
    outcomes = run.base_calls.outcomes
    if name not in outcomes:
        try:
            outcomes[name] = base_config(name)
        except UserError as error:
            outcomes[name] = error
    if isinstance(outcomes[name], UserError):
        raise outcomes[name]
    return outcomes[name]


def _call_user_function(name: str, parallelism: ParallelismConfig | None, as_03: bool) -> Any:
    """Call the user's config function "module:function". Raises UserError if it fails or its result is unusable."""
    from torchtitan_diloco.titan import cpu

    cpu.install()
    from torchtitan_diloco.titan.own_code.config import call_function

    try:
        function = partial(call_function, name, pkgutil.resolve_name(name))
        return installed_bases().call_recipe(name, function, parallelism, as_03=as_03)
    except UserError:
        raise
    except ModuleNotFoundError as e:
        if (e.name or "").startswith(("torchtitan.", "torchtitan_recipes")):
            install = INSTALL_04 if TITAN_03 else INSTALL_03
            raise UserError(
                f'"{name}" is written for another TorchTitan version ({e}); port it, or run `{install}`'
            ) from e
        raise UserError(
            f'"{name}" cannot be imported ({e}); install it or add its folder to PYTHONPATH'
        ) from e
    except Exception as e:  # the user's code can raise anything
        frame = traceback.extract_tb(e.__traceback__)[-1]
        raise UserError(f'"{name}" failed at {frame.filename}:{frame.lineno}: {type(e).__name__}: {e}') from e


def overriding_class(run: RunConfig, component: str) -> str:
    """Return the name of a component's class in the user's function if it overrides a method, and otherwise ""."""
    kind = class_of(getattr(inspected_base(run), component))
    return kind.__name__ if overridden(kind) else ""


def has_unsplit_loader(run: RunConfig) -> bool:
    """Return whether the run trains with a loader of the user's function whose documents an island cannot split."""
    from torchtitan_diloco.data.reading.chat import chat_file
    from torchtitan_diloco.titan.loaders.upstream import is_splittable

    return not (is_splittable(inspected_base(run).dataloader) or chat_file(run.training))


def shape_of_base(run: RunConfig) -> Shape | None:
    """Return the shape of the user's model, or None if the settings name another one."""
    from torchtitan_diloco.titan.model.shape import shape_of

    spec = inspected_base(run).model_spec
    return shape_of(spec.model) if (run.model.name, run.model.flavor) == (spec.name, spec.flavor) else None


def loads_tokenizer_files(run: RunConfig) -> bool:
    """Return whether the tokenizer of the user's function loads its files as TorchTitan's does."""
    from torchtitan.components.tokenizer import HuggingFaceTokenizer

    kind = class_of(inspected_base(run).tokenizer)
    loads_others = "_load_tokenizer_from_path" in overridden(kind) or "__init__" in overridden(kind)
    return issubclass(kind, HuggingFaceTokenizer) and not loads_others


def values_of(config: Any) -> dict[str, Any]:
    """Return the value of every dotted TOML key that a ``Trainer.Config`` determines."""
    return installed_bases().values_of(config)


@contextmanager
def without_hardware() -> Iterator[None]:
    """Let config functions run where torchao or their accelerator is missing: models come without the conversion.

    No TOML value depends on the conversion.
    """
    path = "torchtitan.models.{}.config_registry" if TITAN_03 else "torchtitan_recipes.tests.models.{}"
    builder = "model_registry" if TITAN_03 else "build_model_config"
    modules = [importlib.import_module(path.format(model)) for model in TEXT_MODELS]

    def plain(registry: Callable[..., Any]) -> Callable[..., Any]:
        def build(flavor: str, **options: Any) -> Any:
            options.pop("converters", None)
            if options.get("attn_backend") == "flex_flash":
                del options["attn_backend"]
            return registry(flavor, **options)

        return build

    with ExitStack() as patches:
        for module in modules:
            patches.enter_context(patch.object(module, builder, plain(getattr(module, builder))))
        if not TITAN_03:
            from torchtitan_diloco.titan.installed import internals

            for kind in internals.QUANTIZING_TRANSFORMS:
                patches.enter_context(patch.object(kind, "transform", lambda self, model: model))
        yield


def make_table() -> dict[str, Any]:
    """The content of `CATALOG_ADDITIONS`, or on TorchTitan 0.3 of `CATALOG_FILE`. Takes seconds."""
    from torchtitan_diloco.titan import cpu

    cpu.install()
    from torchtitan_diloco.titan.model.shape import shape_of

    shapes = {}
    for name in text_models():
        module = importlib.import_module(f"torchtitan.models.{name}")
        build = spec_builder(module, ParallelismConfig())
        shapes[name] = {flavor: asdict(shape_of(build(flavor).model)) for flavor in flavors(module)}
    models = {name: list(shapes.get(name, ())) for name in families()}
    version = importlib.metadata.version("torchtitan")
    if TITAN_03:
        with without_hardware():
            values = {name: values_of(function()) for name, function in base_functions().items()}
        default = RunConfig()
        decided = [key for key in keys() if any(key in of_one for of_one in values.values())]
        return {
            "torchtitan": version,
            "models": models,
            "shapes": shapes,
            "keys": decided,
            "bases": {
                name: {key: value for key, value in of_one.items() if value != get(default, key)}
                for name, of_one in values.items()
            },
        }
    shared = json.loads(CATALOG_FILE.read_text(encoding="utf-8"))["models"]
    added = {
        name: {f: shapes[name][f] for f in models[name] if f not in shared.get(name, ())} for name in models
    }
    return {"torchtitan": version, "shapes": added}


if __name__ == "__main__":
    (CATALOG_FILE if TITAN_03 else CATALOG_ADDITIONS).write_text(
        json.dumps(make_table(), indent=1) + "\n", encoding="utf-8"
    )
