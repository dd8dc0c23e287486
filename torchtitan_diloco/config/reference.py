"""Writes the reference page of the configuration, docs/reference/config.md, from the schema.

``python -m torchtitan_diloco.config.reference > docs/reference/config.md``; a test checks that the page is up to date.
"""

import ast
import inspect
import json
import sys
import textwrap
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

from torchtitan_diloco.config import defaults
from torchtitan_diloco.config.parsing import titan_02
from torchtitan_diloco.config.parsing.expansion import PATHS
from torchtitan_diloco.config.schema.catalog import bases
from torchtitan_diloco.config.schema.diloco import BY_TOKENS, DataSource
from torchtitan_diloco.config.schema.fields import (
    Kind,
    declared,
    get,
    is_array_of_tables,
    keys,
    kinds,
    required,
    sections,
)
from torchtitan_diloco.config.schema.ranges import LONGEST_S, SECONDS, URLS, Kept, Range
from torchtitan_diloco.config.schema.run import IslandTable, RunConfig
from torchtitan_diloco.config.validation.consistency import AGREED, LOCKSTEP, why_shared
from torchtitan_diloco.config.validation.ranges import RANGES, TABLE_RANGES

_INTRODUCTION = """\
# Configuration

<!-- Generated: python -m torchtitan_diloco.config.reference > docs/reference/config.md -->

One TOML file describes a run. `torchtitan-diloco init` writes one to start from, and `torchtitan-diloco validate FILE --all`
checks it and shows every value with its origin.

## The keys that most runs need

{essentials}
## Sections and precedence

The sections {own} belong to this package. The others are based on those of TorchTitan v0.2.2, the last release
that reads TOML.

A value comes from the first of these places that sets it:

1. the command line, `--section.key value`
2. the island's own `[[islands]]` table
3. the rest of the file
4. the TorchTitan config function that `job.base` names
5. the [default](#defaults) that the run began with
6. the default of the installed release

A key whose default is *absent* is optional. TOML has no null, so write `"none"` to unset such a key if a later place in
this list sets it.

No number may be negative unless its type says so. The type *seconds* is a positive number of at most {longest_s:,}.
"""

_TYPES = {"bool": "boolean", "int": "integer", "float": "number", "str": "string", "numbers": "table"}
_SHORT_TYPES = {
    "integer, at least 0": "integer",
    "integer, at least 1": "positive integer",
    "number, at least 0": "number",
    "number, greater than 0": "positive number",
    "number, at least 0 and less than 1": "number below 1",
    "number, greater than 0 and at most 1": "positive number up to 1",
    f"number, {SECONDS.wording}": "seconds",
    f"array of string, {URLS.wording}": "array of URLs without user or password",
}
"""Shorter names for the ranges that the page repeats. The introduction explains them."""

ESSENTIALS = {
    "The model and its tokenizer": ("model.name", "model.flavor", "model.hf_assets_path"),
    "The data": ("data.sources", "training.seq_len"),
    "The batch": ("training.local_batch_size", "training.global_batch_size"),
    "The length of the run": ("training.tokens", "training.steps"),
    "The learning rate": ("optimizer.lr", "lr_scheduler.warmup_steps"),
    "Checkpoints and logs": ("job.dump_folder", "checkpoint.interval"),
    "How the islands synchronize": (
        "semi_sync.method",
        "semi_sync.sync_every",
        "semi_sync.fragments",
        "semi_sync.overlap",
    ),
    "How the updates travel": ("transport.kind", "transport.urls"),
    "The sites and their jobs": ("islands", "slurm.account"),
}
"""The keys at the top of the page, by subject."""

_DEFAULTS = """<a id="edition-2"></a>

## Defaults

A run stores the defaults that it began with, in its checkpoints and at its hub, and a site that has neither gets them when
it joins. So a later release cannot change a run's mathematics or its data, or delete more of its files. This covers
{kept}.
All other defaults, such as the timeouts and those of `[semi_sync.guard]`, follow the installed release. `validate --all`
shows where a run's default differs from the release's.

- A [branch](../guides/long-runs.md#anneal-in-a-branch) inherits the defaults of its origin's model, inner optimizer,
  data and sync interval.
- A stored default lapses if an edit rules it out, as `semi_sync.outer.adaptive` does if you choose a method without it.

The defaults in the table depend on other settings. The last row that applies counts.

- *Merged* runs are those of `diloco`, `local_sgd` and `decoupled`. A condition must hold for every island in the file.
- Your own config function decides `[checkpoint]`, `[validation]`, `[comm]` and `[activation_checkpoint]`. One of
  [TorchTitan's](#jobbase) decides only the keys that it changes.
- No function can turn `checkpoint.enable` off. Its `last_save_model_only = True` counts only with `last_save_in_hf`, or
  with an `export_dtype` other than float32.
- `keep_pace` and elastic data depend on timing. For a repeatable `diloco` run, set `semi_sync.keep_pace = false` and
  `data.assignment = "shards"`.

"""

_PATHS = r"""## Paths

Path settings expand `~`, `~user`, `$NAME`, `${NAME}` and `${NAME:-default}`, as in `dump_folder = "$SCRATCH/runs"`.
Command substitution and control characters are errors. For a literal `$` write `'\$'`, in TOML's single quotes.

- An unset or empty variable is an error on the machine that uses the path. Variables that only another island or the hub
  needs may be unset.
- `slurm submit` expands `job.dump_folder`, `slurm.python` and `slurm.image` at submission, and also needs the variables of
  `checkpoint.folder`. The job expands all other paths, so they may use variables from Slurm or `slurm.setup`.
- A run or file that already exists under the literal name, such as `./$SCRATCH/runs/NAME`, is used where it is.
  `validate` prints a note about it.

The path settings are """

_ISLANDS = """\
## `[[islands]]`

One table per island; `semi_sync.num_islands` is their number, unless [sites were added](../guides/changes.md).
An island's own settings are sub-tables:

```toml
[[islands]]
id = 0
name = "leonardo"
nodes = 2
ranks = 4

[islands.training]
local_batch_size = 2

[[islands]]
id = 1
parallelism.tensor_parallel_degree = 4
```

`semi_sync.sync_every` in a table is the number of inner steps that this island makes in the time of the run's
`sync_every`: a faster island gets a larger one. All islands send the same slots and end with the same last one.
`training.steps` and the `lr_scheduler` section count the run's progress, in which a window has the run's `sync_every` steps;
`checkpoint.interval`, `metrics.log_freq`, `semi_sync.overlap` and the step numbers in logs and events count the island's own.

A trainer that is started by hand needs `--island.id N`.
"""

_RETIRED = """\
## Keys that TorchTitan has removed

These keys of TorchTitan 0.2 are errors, whose messages give the remedy. A key is accepted if it has a value from this
table or [one with an equivalent](upgrading.md#mapping-from-torchtitans-torchft-experiment). It is also accepted if
nothing uses it, as with a `[quantize]` table whose name is not in `model.converters`, or the overlap of a pipeline that
is not there.
"""

_FAULT_TOLERANCE = """\
## `[fault_tolerance]`

With `enable = true` the table is taken over, with notes; with `enable = false` it has no effect and
`semi_sync.method` is "none" unless it is written. An absent `sync_steps` is 5, as it was; without `semi_sync_method` the
method is "sync", as it was too.
"""


def page() -> str:
    parts = [
        _introduction(),
        _defaults(),
        _PATHS + ", ".join(f"`{key}`" for key in PATHS) + ".\n",
    ]
    first_sections: dict[type, str] = {}
    for section, table in sections().items():
        first = first_sections.setdefault(table, section)
        if first != section:
            parts.append(f"## `[{section}]`\n\nThis section has the keys of `[{first}]`.")
        elif rows := list(_rows(section, table)):
            parts.append(_section(f"[{section}]", table, rows))
    for key in filter(is_array_of_tables, keys()):
        table = getattr(keys()[key].item, "table", object)
        if table is not IslandTable:
            parts.append(_section(f"[[{key}]]", table, list(_entry_rows(table))))
    parts += [
        _ISLANDS,
        markdown_table("Key", "Type", "Default", "Meaning", rows=_entry_rows(IslandTable)),
        _agreement(),
    ]
    parts += [_bases(), _moved(), _fault_tolerance(), _retired()]
    return "\n".join(part.rstrip() + "\n" for part in parts)


def _defaults() -> str:
    def rows() -> Iterator[tuple[str, ...]]:
        for row in defaults.TABLE[1:]:
            for place, (key, value) in enumerate(row.values.items()):
                text = value.wording if isinstance(value, defaults.Derived) else _shown(value)
                yield "" if place else row.wording, f"`{key}`", text

    kept = [path for path in declared(Kept) if path in sections()]
    names = [*(f"`[{path}]`" for path in kept), *(f"`{key}`" for key in declared(Kept) if key not in kept)]
    table = markdown_table("Runs", "Key", "Default", rows=rows())
    return _DEFAULTS.format(kept=f"{', '.join(names[:-1])} and {names[-1]}") + table


def _default_of(key: str) -> str:
    for_all = defaults.TABLE[0].values
    if key in for_all:
        return _shown(for_all[key])
    otherwise = _shown(get(RunConfig(), key))
    return f"[By the run](#defaults), else {otherwise}" if key in defaults.KEYS else otherwise


def _link(key: str) -> str:
    section = key if is_array_of_tables(key) else key.rpartition(".")[0]
    return f"[`{key}`](#{section.replace('.', '')})"


def _introduction() -> str:
    rows = ((subject, ", ".join(map(_link, group))) for subject, group in ESSENTIALS.items())
    names = list(kinds(RunConfig))
    own = ", ".join(f"`{name}`" for name in names[names.index("data") :])  # TorchTitan's come first
    essentials = markdown_table("Subject", "Keys", rows=rows)
    return _INTRODUCTION.format(essentials=essentials, own=own, longest_s=LONGEST_S)


def _section(title: str, table: type, rows: list[tuple[str, ...]]) -> str:
    summary = " ".join((inspect.getdoc(table) or "").split()).partition(": ")[2].rstrip(".")
    head = f"## `{title}`\n\n" + (f"{summary[:1].upper()}{summary[1:]}.\n\n" if summary else "")
    return head + markdown_table("Key", "Type", "Default", "Meaning", rows=iter(rows))


def _rows(section: str, table: type) -> Iterator[tuple[str, ...]]:
    for name, kind in kinds(table).items():
        key = f"{section}.{name}"
        if kind.base != "table" and not is_array_of_tables(key):
            default = _default_of(key)
            yield f"`{name}`", _type(kind, RANGES.get(key)), default, field_docs(table)[name]


def _entry_rows(table: type) -> Iterator[tuple[str, ...]]:
    ranges = TABLE_RANGES[table]
    example: Any = table(**dict.fromkeys(required(table), ""))
    for name, kind in kinds(table).items():
        default = "required" if name in required(table) else _shown(getattr(example, name))
        # The field's own default serves only the runs that began with it.
        if (table, name) == (DataSource, "weight"):
            default = f"{_shown(BY_TOKENS)}, unless another source has a weight"
        yield f"`{name}`", _type(kind, ranges.get(name)), default, field_docs(table)[name]


def _type(kind: Kind, allowed: Range | None) -> str:
    if kind.base == "choice":
        text = ", ".join(f"`{json.dumps(choice)}`" for choice in kind.choices)
    elif kind.item is not None:
        text = "".join(f'`"{word}"`, ' for word in kind.choices) + f"array of {_type(kind.item, None)}"
    else:
        text = _TYPES[kind.base]
        text = "".join(f'`"{word}"`, ' for word in kind.choices) + text
    if allowed:
        text = f"{text}, {allowed.wording.removeprefix('a ').removesuffix(' string')}"
    return _SHORT_TYPES.get(text, text)


def _shown(value: Any) -> str:
    return "absent" if value is None else f"`{json.dumps(value)}`"


@cache
def field_docs(table: type) -> dict[str, str]:
    """Field -> the docstring under it, on one line."""
    (body,) = ast.parse(textwrap.dedent(inspect.getsource(table))).body
    assert isinstance(body, ast.ClassDef)
    docs: dict[str, str] = {}
    for field, after in zip(body.body, body.body[1:], strict=False):
        if (
            isinstance(field, ast.AnnAssign)
            and isinstance(field.target, ast.Name)
            and isinstance(after, ast.Expr)
        ):
            docs[field.target.id] = " ".join(str(ast.literal_eval(after.value)).split())
    return docs


def markdown_table(*titles: str, rows: Iterator[tuple[str, ...]]) -> str:
    """Format a table for GitHub and MkDocs."""
    lines = [titles, tuple("---" for _ in titles), *rows]
    return "".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |\n" for line in lines)


def _agreement() -> str:
    own = [key for key in keys() if not why_shared(key)]
    whole = [s for s in sections() if "." not in s and all(k in own for k in keys() if k.startswith(f"{s}."))]
    single = [key for key in own if key.partition(".")[0] not in whole]
    return (
        "### What may differ between islands\n\n"
        f"- every key of {', '.join(f'`[{s}]`' for s in whole)}\n"
        f"- {', '.join(f'`{k}`' for k in single)}\n\n"
        "These must agree; islands compare them, and the content of their tokenizers, when they join:\n\n"
        + _grouped(AGREED, "Why")
        + '\nWith `semi_sync.method = "sync"`, the number of processes and these must agree as well:\n\n'
        + _grouped(LOCKSTEP, "Why")
    )


def _grouped(texts: Mapping[str, str], title: str) -> str:
    """Return a table of keys and their texts, in which the keys with the same text share a row."""
    groups: dict[str, list[str]] = {}
    for key, text in texts.items():
        groups.setdefault(text, []).append(f"`{key}`")
    rows = ((", ".join(group), text) for text, group in groups.items())
    return markdown_table("Keys or sections", title, rows=rows)


def _bases() -> str:
    return (
        "## `job.base`\n\nThese recipes of TorchTitan are known, on every version of it. This package supplies "
        "the checkpointer, the metrics, the dump folder and, with `[[data.sources]]`, the loader. The function decides "
        "the rest. `validate` answers from a stored table, without importing TorchTitan.\n\n"
        + ", ".join(f"`{name}`" for name in bases())
    )


def _moved() -> str:
    rows = [(f"`{old}`", f"`{moved.new}`") for old, moved in titan_02.MOVED.items()]
    where = " and ".join(f"`{key}`" for key in titan_02.NAME_MODULES)
    rows += [(f"module `{old}` in {where}", f"`{new}`") for old, new in titan_02.RENAMED_MODULES.items()]
    return "## Names that have changed\n\nTaken over, with a note.\n\n" + markdown_table(
        "Old", "Now", rows=iter(rows)
    )


def _fault_tolerance() -> str:
    def rows() -> Iterator[tuple[str, ...]]:
        for old, moved in titan_02.FAULT_TOLERANCE_MOVED.items():
            only = f" ({' or '.join(map(json.dumps, moved.only))})" if moved.only else ""
            unit = f", divided by {moved.divisor}" if moved.divisor != 1 else ""
            yield f"`{old}`", f"`{moved.new}`{only}{unit}"
        for old, (value, remedy) in titan_02.FAULT_TOLERANCE_RETIRED.items():
            yield f"`{old}`", f"accepted as `{json.dumps(value)}`; otherwise refused: {remedy}"

    return _FAULT_TOLERANCE + "\n" + markdown_table("Key", "Becomes", rows=rows())


def _retired() -> str:
    def accepted(key: str) -> str:
        if key in titan_02.SAME_AS:
            return f"the value of `{titan_02.SAME_AS[key]}`"
        return " or ".join(f"`{json.dumps(value)}`" for value in titan_02.HARMLESS.get(key, ())) or "no value"

    return _RETIRED + "\n" + _grouped({key: accepted(key) for key in titan_02.RETIRED}, "Accepted")


if __name__ == "__main__":
    sys.stdout.write(page())
