"""Check a configuration against its model, and whether that can be exported.

Building the model takes seconds, so the catalog is used where it suffices.
"""

import json
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from torchtitan_diloco.config.schema.catalog import flavor_shape, own_tokenizer
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.config.shape import Shape, configured_shape
from torchtitan_diloco.config.tokenizer import tokenizer_folder
from torchtitan_diloco.config.validation.param_groups import group_findings
from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.titan.checkpoint.initial_tensors import Shapes
from torchtitan_diloco.workflows.plan.model_size import approximate_shape, known_shape, tensor_shapes

if TYPE_CHECKING:
    from torchtitan_diloco.workflows.export.model import BlankModel


class ModelFacts:
    """What is known about a run's model: the catalog's shape and, after `build`, the model's tensors."""

    def __init__(self, config: RunConfig) -> None:
        self._config = config
        self._built: BlankModel | None = None
        traits = config.semi_sync.traits
        self._is_partitioned = not (traits.standalone or traits.per_step)

    def build(self) -> None:
        """Build the model on the meta device, unless the catalog answers every check. Raises UserError."""
        if not self._catalog_suffices():
            self._built = blank_model(self._config)

    @property
    def is_built(self) -> bool:
        return self._built is not None

    def blank(self) -> "BlankModel":
        """Return the model on the meta device, even if the catalog describes it. Raises UserError."""
        return self._built or blank_model(self._config)

    def shape(self) -> Shape | None:
        """Return the shape, if it is known. Raises UserError if [model] describes an impossible one."""
        if self._built is not None:
            from torchtitan_diloco.titan.model.shape import shape_of

            return shape_of(self._built.spec.model)
        model = self._config.model
        if model.hf_fields:
            return approximate_shape(self._config)
        flavor = None if is_user_base(self._config.job.base) else flavor_shape(model.name, model.flavor)
        return configured_shape(flavor, model) if flavor else None

    def hf_tensors(self) -> Shapes | None:
        """Return the tensors of a built model of ``transformers``, as that package saves them."""
        return saved_tensors(self._built) if self._built and self._config.model.hf_fields else None

    def group_findings(self, view: RunConfig) -> Iterator[Finding]:
        """Check an island's parameter groups, if the parameters' names are known."""
        if not (groups := view.optimizer.param_groups):
            return
        if self._built is not None:
            yield from group_findings(groups, self._built.parameter_names())
        elif shape := self._listed_shape():
            yield from group_findings(groups, [name for name, _ in tensor_shapes(shape)])

    def require_fragments(self) -> None:
        """Raise UserError if the built model cannot be divided into the run's fragments."""
        if self._built is None or not self._is_partitioned:
            return
        from torchtitan_diloco.semi_sync.partition import partition

        omitted = () if self._config.island.exchange_frozen else self._built.frozen
        partition(self._config.semi_sync, [spec for spec in self._built.specs if spec.name not in omitted])

    def _listed_shape(self) -> Shape | None:
        """Return the shape if it determines the parameters' names. A base or an unfused flavor can change those."""
        config = self._config
        return None if config.job.base or "non_fused" in config.model.flavor else known_shape(config)

    def _catalog_suffices(self) -> bool:
        config = self._config
        sync = config.semi_sync
        shape = self.shape()
        if (
            shape is None
            or config.model.hf_fields
            or config.model.freeze
            or (config.optimizer.param_groups and not self._listed_shape())
        ):
            return False
        needs_tensors = sync.module_fqns_per_fragment or sync.merge.rules or sync.fragments > shape.n_layers
        return not (self._is_partitioned and needs_tensors)


def blank_model(config: RunConfig) -> "BlankModel":
    """Build a run's model on the meta device, on any machine. Raises UserError."""
    from torchtitan_diloco.titan import cpu  # slow: imports TorchTitan

    cpu.install()
    from torchtitan_diloco.titan.generate_catalog import without_hardware
    from torchtitan_diloco.workflows.export.model import BlankModel

    with without_hardware():
        return BlankModel(config)


def checked_shape(config: RunConfig) -> Shape:
    """Return the model's shape. Raises UserError if the model cannot be built, or divided into its fragments."""
    model = ModelFacts(config)
    model.build()
    model.require_fragments()
    shape = model.shape()
    assert shape is not None
    return shape


def saved_tensors(model: "BlankModel") -> Shapes:
    """Return the shapes of a model's tensors in Hugging Face's format."""
    return {name: tuple(tensor.shape) for name, tensor in model.adapter().to_hf(model.blank).items()}


def shape_problems(config: RunConfig, shape: Shape) -> Iterator[Finding]:
    """Yield a message for each of an island's settings that does not fit the model."""
    needed = _tokenizer_size(config.model.hf_assets_path)
    if needed > shape.vocab_size and _may_use_all_tokens(config):
        yield Finding(
            f"model.vocab_size: the model's vocabulary has {shape.vocab_size} entries, but the tokenizer "
            f"{config.model.hf_assets_path} has {needed}",
            "set it to at least as many",
        )
    if 0 < shape.max_seq_len < config.training.seq_len:
        longer = ", or raise model.max_seq_len" if shape.name and not shape.experts else ""
        if config.model.hf_fields:
            longer = ", or raise max_position_embeddings in the model's config.json"
        yield Finding(
            "training.seq_len: exceeds the model's context length",
            f"set it to at most {shape.max_seq_len}{longer}",
        )
    if shape.tie_embeddings and config.parallelism.pipeline_parallel_degree > 1:
        yield Finding(
            "parallelism.pipeline_parallel_degree: must be 1 for a model with tied embeddings", "set it to 1"
        )
    if (heads := shape.n_kv_heads or shape.n_heads) % config.parallelism.tensor_parallel_degree:
        yield Finding(
            f"parallelism.tensor_parallel_degree: must divide the model's {heads} key/value heads",
            "choose a divisor",
        )


def _may_use_all_tokens(config: RunConfig) -> bool:
    """Token files need only the ids that occur in them, which the island checks at startup."""
    from torchtitan_diloco.data.tokens.listing import only_token_files  # slow: imports NumPy

    return not (only_token_files(config) or own_tokenizer(config))


def _tokenizer_size(path: str) -> int:
    """Return the number of token ids, or 0 if this machine has no readable tokenizer.json."""
    try:
        document = json.loads(Path(tokenizer_folder(path), "tokenizer.json").read_bytes())
        added = (token["id"] + 1 for token in document.get("added_tokens", ()))
        return max([len(document["model"]["vocab"]), *added])
    except (UserError, OSError, ValueError, LookupError, TypeError, AttributeError):
        return 0


def is_worth_importing(config: RunConfig, model: ModelFacts, is_queued: bool) -> bool:
    """Return whether `export_findings` justifies the seconds that importing torch and ``transformers`` takes."""
    try:
        if (shape := model.shape()) and shape.experts:
            return True
        tokenizer_folder(config.model.hf_assets_path)
    except UserError:  # other checks report it, or the tokenizer is only at the sites
        return False
    return is_queued


def export_findings(config: RunConfig, model: ModelFacts) -> Iterator[Finding]:
    """Try ``export --format hf`` without weights. Yield an error if it is refused and other settings could prevent that."""
    try:
        blank = model.blank()
    except (UserError, ValueError, ImportError):  # other checks report it, or only compute nodes can build it
        return
    from torchtitan_diloco.workflows.export.hf_assets import NotForTransformers
    from torchtitan_diloco.workflows.export.model import TrainedModel

    try:
        with TemporaryDirectory(prefix="torchtitan-diloco-") as folder:
            TrainedModel.planned(config, blank).describe(Path(folder), "float32")
    except NotForTransformers as error:
        if error.key:
            yield Finding(
                f"{error.key}: `export --format hf` will be refused, because {error.reason}",
                f"{error.remedy}, or set job.require_hf_export = false if the run needs no such export",
                severity="error",
                key=error.key,
            )
    except (UserError, OSError) as error:
        yield Finding(f"the export for transformers was not tried ({error})", severity="note")
