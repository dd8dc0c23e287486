"""Choose the model, the tokenizer and the corpus of a cluster run.

The sites need the files, and this machine does not. So the steps return the commands that fetch them at a site.
"""

import glob
import os
import re
import shlex
from pathlib import Path

from torchtitan_diloco.config import edition, hf_config
from torchtitan_diloco.config.parsing.expansion import as_written
from torchtitan_diloco.config.parsing.shell_words import double_quoted
from torchtitan_diloco.config.schema.catalog import unknown_model
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.preparing.tokenizer_files import ASSETS
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.planning.model_size import known_shape, parameter_count
from torchtitan_diloco.sites.site_folder import PROGRAM
from torchtitan_diloco.starting import model, tokenizer
from torchtitan_diloco.starting.draft import Draft
from torchtitan_diloco.starting.inputs import Inputs
from torchtitan_diloco.starting.text import format_of

RECIPE_TOKENIZER = "HuggingFaceTB/SmolLM2-135M"
TOKENIZERS = {"llama3": "meta-llama/Llama-3.1-8B", "qwen3": "Qwen/Qwen3-8B"}
"""By family, a repository with the tokenizer that all its sizes share."""
PUBLIC_FOLDER = "fineweb-edu"
PUBLIC_DOWNLOAD = (
    "hf download HuggingFaceFW/fineweb-edu --repo-type dataset --include 'sample/10BT/00[0-4]_00000.parquet' "
    f"--local-dir {PUBLIC_FOLDER}"
)
"""Five of the 14 files of a sample with 10B tokens, which cover the recipe's budget."""
PUBLIC_TOKENS = 3.5e9
LONG_SEQUENCES_FROM = 1e9
"""A model with this many parameters gets sequences of 4096 tokens instead of 2048."""


def choose_model(draft: Draft, recipe: Draft, inputs: Inputs) -> list[str]:
    """Set [model] from a flavor, a pretrained model or the recipe. Raises UserError."""
    if inputs.model is None:
        draft.put("model", {"name": "llama3"} | recipe.get("model"))
        draft.put(
            "model.flavor", recipe.get("model.flavor"), "of Llama 3, with the smaller sizes in this table"
        )
        return _choose_tokenizer(draft, inputs.tokenizer, RECIPE_TOKENIZER)
    if "/" in inputs.model or os.path.isdir(inputs.model):
        if inputs.tokenizer:
            raise UserError(
                "--tokenizer: --model was trained with its own tokenizer; leave out one of the two options"
            )
        return _use_pretrained(draft, inputs.model)
    name, _, flavor = inputs.model.partition(":")
    if name not in TOKENIZERS or not flavor:
        raise UserError(
            f"--model: {inputs.model!r} is not a Llama or Qwen3 model; give a flavor such as llama3:8B or qwen3:14B, or a "
            "pretrained model's folder or OWNER/NAME"
        )
    for _, message in unknown_model(name, flavor):
        raise UserError(f"--model: {message}")
    draft.put("model", {"name": name, "flavor": flavor})
    bundled = "bundled:bpe2048" if flavor.startswith("debugmodel") else None
    return _choose_tokenizer(draft, inputs.tokenizer or bundled, TOKENIZERS[name])


def add_corpus(draft: Draft, config: RunConfig) -> None:
    """Set the source and the sequence length for the model of ``config``."""
    shape = known_shape(config)
    assert shape is not None
    seq_len = min(4096 if parameter_count(config) >= LONG_SEQUENCES_FROM else 2048, shape.max_seq_len)
    stem = re.sub(r"[^\w-]", "_", draft.output.stem)
    draft.put("data.sources", [{"path": f"data/corpus-{stem}"}])
    draft.put("training.seq_len", seq_len)


def corpus_commands(draft: Draft, inputs: Inputs, config: RunConfig) -> list[str]:
    """Return the commands that prepare the draft's corpus for the model of ``config``."""
    commands = []
    if inputs.text:
        text = inputs.text
    elif inputs.model or draft.get("training.tokens") > PUBLIC_TOKENS:
        text = "YOUR_TEXT"
        draft.remarks.append(f"Corpus: replace {text} below with your files, or give --text.")
    else:
        text = f"{PUBLIC_FOLDER}/sample/10BT"
        commands.append(PUBLIC_DOWNLOAD)
    words = [PROGRAM, "data", "prepare", "--input", text, "--tokenizer", config.model.hf_assets_path]
    words += ["--seq-len", str(draft.get("training.seq_len")), "--bos", edition.BOS]
    if inputs.text_key != "text":
        words += ["--text-key", inputs.text_key]
    if form := inputs.format or _local_format(text, inputs.text_key):
        words += ["--format", form]
    (source,) = draft.get("data.sources")
    return [*commands, f"{shlex.join(words)} --output {double_quoted(source['path'])}"]


def _local_format(text: str, text_key: str) -> str | None:
    """Return the format of a text that is also on this machine."""
    return format_of(text, text_key) if any(glob.iglob(text, recursive=True)) else None


def _choose_tokenizer(draft: Draft, given: str | None, default: str) -> list[str]:
    name = os.path.expanduser(given or default)
    files = ["tokenizer.json", "tokenizer_config.json"]
    if given:
        folder = tokenizer.use_existing(draft, name, None)
        if name.startswith("bundled:"):
            return []
        if os.path.exists(name):
            return [_copy_here(folder)]
        files = [file for file in (*ASSETS, hf_config.FILE) if (folder / file).exists()]
    elif name == TOKENIZERS["llama3"]:
        draft.remarks.append(
            f"Tokenizer: {name} is gated, so request access on Hugging Face, or give --tokenizer."
        )
    draft.put("model.hf_assets_path", _site_folder(name), "the tokenizer")
    return [shlex.join(["hf", "download", name, *files, "--local-dir", _site_folder(name)])]


def _use_pretrained(draft: Draft, given: str) -> list[str]:
    """Write the shape into the file, because the hub reads that file too, and has no copy of the model."""
    folder = os.path.expanduser(given)
    shape = model.shape_settings(given)
    if os.path.isdir(folder):
        model.require_weights(folder, given)
        command = _copy_here(Path(folder))
    else:
        folder = _site_folder(given)
        command = shlex.join(["hf", "download", given, "--local-dir", folder])
    for key, value in shape.items():
        draft.put(key, value)
    draft.put("model.hf_assets_path", as_written(folder), "the tokenizer")
    model.load_weights(draft, folder, shape["model.dim"])
    return [command]


def _site_folder(repository: str) -> str:
    return f"assets/hf/{repository.partition('/')[2]}"


def _copy_here(folder: Path) -> str:
    return f"# Copy the folder {folder} to the same path at the site."
