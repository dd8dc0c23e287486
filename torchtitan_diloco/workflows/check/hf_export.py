"""Try the Hugging Face export of a run before it trains. That needs no weights."""

from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.tokenizer import tokenizer_folder
from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.workflows.check.model import ModelFacts

SETTING = "job.require_hf_export"


def is_worth_importing(config: RunConfig, model: ModelFacts, is_queued: bool) -> bool:
    """Return whether the check justifies the seconds that importing torch and ``transformers`` takes."""
    try:
        if (shape := model.shape()) and shape.experts:
            return True
        tokenizer_folder(config.model.hf_assets_path)
    except UserError:  # other checks report it, or the tokenizer is only at the sites
        return False
    return is_queued


def export_findings(config: RunConfig, model: ModelFacts) -> Iterator[Finding]:
    """Yield an error if ``export --format hf`` would be refused, and other settings could prevent that."""
    try:
        blank = model.blank()
    except (UserError, ValueError, ImportError):  # other checks report it, or only compute nodes can build it
        return
    from torchtitan_diloco.workflows.export.hf_assets import NotForTransformers
    from torchtitan_diloco.workflows.export.trained import TrainedModel

    try:
        with TemporaryDirectory(prefix="torchtitan-diloco-") as folder:
            TrainedModel.planned(config, blank).describe(Path(folder), "float32")
    except NotForTransformers as error:
        if error.key:
            yield Finding(
                f"{error.key}: `export --format hf` will be refused, because {error.reason}",
                f"{error.remedy}, or set {SETTING} = false if the run needs no such export",
                severity="error",
                key=error.key,
            )
    except (UserError, OSError) as error:
        yield Finding(f"the export for transformers was not tried ({error})", severity="note")
