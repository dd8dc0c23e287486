"""Build a run's first TOML file from a recipe and the user's inputs.

Each step reads and changes a `Draft`. To write more of a file, add a field to `Inputs` and a step to `build`.
"""

import shlex
from pathlib import Path

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util.versions import has_torchft
from torchtitan_diloco.workflows.init.draft import OF_CLUSTERS, Draft, Inputs

CLUSTER_RECIPE = "llama3_150m"
FIRST_RECIPES = ("quickstart", "chat")
"""The recipes for a first run on one machine, which must work without TorchFT too."""


def build(name: str, recipe: str, output: Path, inputs: Inputs) -> Draft:
    """Return the draft of the file ``output``, from the ``recipe``'s text. Raises UserError."""
    if not str(output).isprintable():  # The path goes into a TOML comment.
        raise UserError(f"--output: {str(output)!r} contains an unprintable character; choose another name")
    if name in FIRST_RECIPES and not has_torchft():
        recipe = recipe.replace('kind = "gloo"', 'kind = "hub" # gloo needs TorchFT, which is not installed')
    draft = Draft(recipe.replace(f"train_configs/{name}.toml", shlex.quote(str(output))), output)
    if inputs.sites:
        if name != CLUSTER_RECIPE:
            raise UserError(
                f'--sites: cannot adapt the recipe "{name}"; leave out the recipe, and give --model'
            )
        from torchtitan_diloco.workflows.init import cluster  # slow: imports Arrow

        return cluster.build(draft, inputs)
    for option in OF_CLUSTERS:
        if getattr(inputs, option):
            raise UserError(f"--{option.replace('_', '-')}: describes a run on clusters; give --sites too")
    if inputs == Inputs():
        return draft
    if not inputs.text:
        raise UserError(
            "--text: is needed with the options that describe a text or a model; give your text, or bundled:kjv, "
            "or --sites for a run on clusters"
        )
    if "prepare_from" not in draft.get("data.sources", [{}])[0]:
        raise UserError(
            f'--text: the recipe "{name}" does not tokenize text on first use; choose one that does, such as '
            "quickstart, or leave out --text and name your data in the file"
        )
    from torchtitan_diloco.workflows.init import model, text  # slow: imports Arrow

    if inputs.model and inputs.hf_config:
        raise UserError(
            "--hf-config: trains from scratch, and --model has its own; leave out one of the two options"
        )
    samples = [text.read_sample(draft, each, inputs.format) for each in inputs.texts()]
    weights = None if inputs.model is None else model.use_pretrained(draft, inputs.model)
    shape = None
    own_tokenizer = None
    if inputs.hf_config:
        shape = model.use_shape(draft, inputs.hf_config)
        draft.put("training.seq_len", min(draft.get("training.seq_len"), shape.max_seq_len))
        own_tokenizer = None if inputs.tokenizer else model.tokenizer_beside(inputs.hf_config)
    with text.chosen_tokenizer(draft, samples, inputs.tokenizer or own_tokenizer, weights) as folder:
        if shape and own_tokenizer:
            model.keep_vocabulary(draft, shape)
        tokens = text.tokens_of_epoch(draft, samples, folder)
        text.fit_length(draft, tokens, is_pretrained=weights is not None)
        text.add_sources(draft, samples, folder)
    if inputs.model or inputs.hf_config:
        model.choose_fragments(draft)
        model.remark_on_memory(draft)
    trained = inputs.model or inputs.hf_config or "A small Llama 3"
    draft.put("job.description", f"{trained} on {', '.join(inputs.text)}, from the recipe {name}")
    return draft
