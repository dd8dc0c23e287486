"""Build a run's first TOML file from a recipe and the user's inputs.

Each step reads and changes a `Draft`. To write more of a file, add a field to `Inputs` and a step to `build`.
"""

import shlex
from pathlib import Path

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.workflows.init.draft import OF_CLUSTERS, Draft, Inputs

CLUSTER_RECIPE = "llama3_150m"


def build(name: str, recipe: str, output: Path, inputs: Inputs) -> Draft:
    """Return the draft of the file ``output``, from the ``recipe``'s text. Raises UserError."""
    if not str(output).isprintable():  # The path goes into a TOML comment.
        raise UserError(f"--output: {str(output)!r} contains an unprintable character; choose another name")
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
    if inputs.text is None:
        raise UserError(
            "--text: is needed with --text-key, --format, --tokenizer and --model; give your text, or bundled:kjv, "
            "or --sites for a run on clusters"
        )
    if "prepare_from" not in draft.get("data.sources", [{}])[0]:
        raise UserError(
            f'--text: the recipe "{name}" does not tokenize text on first use; choose one that does, such as '
            "quickstart, or leave out --text and name your data in the file"
        )
    from torchtitan_diloco.workflows.init import model, text  # slow: imports Arrow

    sample = text.read_sample(draft, inputs.text, inputs.text_key, inputs.format)
    weights = None if inputs.model is None else model.use_pretrained(draft, inputs.model)
    with text.chosen_tokenizer(draft, sample, inputs.tokenizer, weights) as folder:
        tokens = text.count_tokens(draft, sample, folder)
        text.fit_length(draft, tokens, is_pretrained=weights is not None)
        text.add_source(draft, sample, folder)
    if weights is not None:
        model.choose_fragments(draft)
        model.remark_on_memory(draft)
    draft.put(
        "job.description", f"{inputs.model or 'A small Llama 3'} on {inputs.text}, from the recipe {name}"
    )
    return draft
