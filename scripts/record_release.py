"""Record the interface and stored files of a release in tests/unit/compat/released/COMMIT/.

    mkdir ../release && git archive b2b770fb | tar -x -C ../release
    .venv/bin/python scripts/record_release.py b2b770fb ../release

The code of that checkout produces everything, through the scenarios in tests/unit/compat. Record a release before a later
change renames what they import. Add the commit to `interface.RELEASES` afterwards.

api.json maps each module to its names in the release's docs/guides/extending.md. A string is a function's parameters (see
`interface.parameters`), and an object is a class. "(values)" lists constants, fields and properties, "()" is the
constructor, and "(abstract)" lists the methods that a subclass must define.
"""

import argparse
import ast
import contextlib
import enum
import importlib
import inspect
import json
import logging
import os
import re
import runpy
import shutil
import socket
import sys
import tempfile
import zipfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, TypeVar
from unittest import mock

ROOT = Path(__file__).resolve().parent.parent
RELEASED = ROOT / "tests/unit/compat/released"
PARTS = ("interface", "archives", "values", "clusters", "resumes")
FILES = ("tiny.toml", "text.txt", "tokenizer/*", "corpus/**/*", "spool/**/*", "outputs/tiny/**/*")
STARTING_FILES = ("recipes/*", "notes.*", "notes-tokenizer-*/*")
CONFIG = """\
model = { name = "llama3", flavor = "debugmodel", hf_assets_path = "tokenizer" }
data = { shards = 2, sources = [{ path = "corpus", prepare_from = "text.txt" }] }
training = { local_batch_size = 2, seq_len = 16, steps = 8, mixed_precision_param = "float32" }
optimizer = { lr = 0.02 }
lr_scheduler = { warmup_steps = 2, total_steps = 32 }
activation_checkpoint = { mode = "none" }
metrics = { log_freq = 1 }
checkpoint = { enable = true, interval = 8 }
comm = { trace_buf_size = 0 }
debug = { seed = 42, enable_structured_logging = false }
transport = { kind = "hub" }
semi_sync = { sync_every = 4, fragments = 2, codec = { wire = "bf16", error_feedback = true } }
"""


def write(output: Path, name: str, content: dict[str, Any]) -> None:
    """Write compact JSON with one top-level entry a line."""
    lines = (
        f"{json.dumps(key)}:{json.dumps(value, separators=(',', ':'))}" for key, value in content.items()
    )
    (output / f"{name}.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


def describe(owner: Any, scope: ast.AST) -> dict[str, Any]:
    from tests.unit.compat.interface import definitions, parameters

    found: dict[str, Any] = {}
    values = set(getattr(owner, "__all__", ()))
    if isinstance(scope, ast.ClassDef):
        if not issubclass(owner, enum.Enum) and (constructor := parameters(owner)) is not None:
            found["()"] = constructor
        if inspect.isabstract(owner):
            found["(abstract)"] = sorted(owner.__abstractmethods__)
        methods = [node for node in scope.body if not isinstance(node, ast.ClassDef)]
        for node in (node for method in methods for node in ast.walk(method)):
            if (
                isinstance(node, ast.Attribute)
                and isinstance(node.ctx, ast.Store)
                and ast.unparse(node.value) == "self"
            ):
                values.add(node.attr)
    for name, node in definitions(scope):
        member = getattr(owner, name, None)
        if name.startswith("_") or isinstance(member, logging.Logger | TypeVar):
            continue
        if isinstance(node, ast.ClassDef):
            found[name] = describe(member, node)
        elif not isinstance(node, ast.Name) and (signature := parameters(member)) is not None:
            found[name] = signature
        elif inspect.isclass(owner) or hasattr(owner, name):
            values.add(name)
    if public := sorted(name for name in values - found.keys() if not name.startswith("_")):
        found["(values)"] = " ".join(public)
    return found


def supported_api(page: Path) -> dict[str, Any]:
    """Describe the table "Supported names" of docs/guides/extending.md. Raises KeyError if a module lacks one."""
    table = page.read_text().partition("## Supported names")[2].partition("\n## ")[0]
    api = {}
    for path, names in re.findall(r"^\| `([\w.]+)` \|([^|]+)\|", table, re.MULTILINE):
        module = importlib.import_module(f"torchtitan_diloco.{path}")
        found, listed = describe(module, ast.parse(inspect.getsource(module))), re.findall(r"`(\w+)`", names)
        values = sorted({*listed} & {*found.get("(values)", "").split()})
        api[module.__name__] = {name: found[name] for name in listed if name not in values}
        api[module.__name__] |= {"(values)": " ".join(values)} if values else {}
    return api


def record_interface(release: Path, output: Path) -> None:
    from tests.unit.compat import interface
    from torchtitan_diloco.cli import COMMANDS
    from torchtitan_diloco.config.schema.run import RunConfig
    from torchtitan_diloco.outer.registry import SHIPPED
    from torchtitan_diloco.slurm.sites.profiles import Site
    from torchtitan_diloco.train import import_trainer

    import_trainer()
    write(output, "api", supported_api(release / "docs/guides/extending.md"))
    write(output, "commands", {command: interface.flags(command) for command in COMMANDS})
    write(output, "run_settings", interface.settings(RunConfig))
    write(output, "site_settings", interface.settings(Site))
    write(output, "routes", {"hub": interface.hub_routes()})
    sites = sorted(file.stem for file in release.glob("torchtitan_diloco/slurm/sites/*.toml"))
    write(output, "names", {"sites": sites, "choices": SHIPPED})
    schema = runpy.run_path(str(release / "tests/helpers/event_schema.py"))
    common, optional = schema["COMMON"], schema.get("OPTIONAL", {})
    events = {kind: [*common, *fields, *optional.get(kind, ())] for kind, fields in schema["KINDS"].items()}
    write(output, "events", events)


def write_inputs(vocab: int) -> None:
    from tokenizers import Tokenizer, models, pre_tokenizers

    special, words = ["<s>", "</s>"], [f"w{i}" for i in range(vocab - 2)]
    tokenizer = Tokenizer(models.WordLevel({word: i for i, word in enumerate(special + words)}, "w0"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.add_special_tokens(special)
    Path("tokenizer").mkdir()
    tokenizer.save("tokenizer/tokenizer.json")
    Path("tokenizer/tokenizer_config.json").write_text('{"bos_token": "<s>", "eos_token": "</s>"}')
    documents = (" ".join(words[(i + 7 * j) % len(words)] for j in range(5 + i % 17)) for i in range(60))
    Path("text.txt").write_text("\n\n".join(documents))
    Path("tiny.toml").write_text(CONFIG)


def store_runs() -> None:
    """Make one run with the `run` command over a hub, and one over a spool whose messages are kept."""
    from tests.unit.compat import scenario
    from torchtitan_diloco.cli import run
    from torchtitan_diloco.net.spool_files import Outbox
    from torchtitan_diloco.workflows.run.command import Launch, torchrun_command
    from torchtitan_diloco.workflows.run.launch import Dependencies

    def command(launch: Launch) -> list[str]:
        return [
            scenario.__name__ if word == "torchtitan_diloco.train" else word
            for word in torchrun_command(launch)
        ]

    write_inputs(scenario.VOCAB)
    Path("token").touch(0o600)
    Path("token").write_text(scenario.TOKEN)
    with (
        mock.patch.object(Outbox, "remove"),
        scenario.hub("spooled", spools=[Path("spool")], access=scenario.access()),
    ):
        scenario.train(
            "tiny.toml", "spooled", "--job.name", "spooled", "--training.steps", "4", "--transport.kind", "spool",
            "--transport.dir", "spool", "--transport.token_file", "token",
        )  # fmt: skip
    if run.main(["tiny.toml", "--max-restarts", "0"], Dependencies(command=command)) != 0:
        raise SystemExit("the run failed")


def store_starting_files() -> None:
    """Let `api.init` write each recipe, and a file for a text."""
    from torchtitan_diloco import api
    from torchtitan_diloco.cli.init import recipes

    Path("recipes").mkdir()
    for name in recipes():
        api.init(f"recipes/{name}.toml", recipe=name)
    Path("notes.txt").write_text("\n".join(f"Line {i} has the square {i * i}." for i in range(400)))
    api.init("notes.toml", text="notes.txt")


def archive(release: Path, target: Path, patterns: tuple[str, ...]) -> None:
    """Pack the stored files, without logs and locks. Fail if one names this machine, or a path of its own."""
    local = "|".join(re.escape(str(word)) for word in (socket.gethostname(), ROOT, release, sys.prefix))
    with zipfile.ZipFile(target, "w") as packed:
        for file in sorted(file for pattern in patterns for file in Path().glob(pattern) if file.is_file()):
            if re.search(r"\.(log|lock)$|/(logs|stacks)/|/lease\b", str(file)):
                continue
            content = file.read_bytes()
            strings = re.findall(rb"[ -~]{10,}", content)  # a short host name occurs in tensors by chance
            if match := re.search(rf"(?<![A-Za-z])({local})\b".encode(), b" ".join([bytes(file), *strings])):
                raise SystemExit(f"{file} contains {match[0]!r}")
            packed.writestr(zipfile.ZipInfo(str(file)), content, zipfile.ZIP_DEFLATED)


@contextlib.contextmanager
def unpacked(output: Path) -> Iterator[None]:
    with scratch():
        for file in output.glob("*.zip"):
            with zipfile.ZipFile(file) as packed:
                packed.extractall()
        yield


def record_archives(release: Path, output: Path) -> None:
    from tests.unit.compat import formats, formats_0_3, formats_0_4, formats_0_5

    store_runs()
    archive(release, output / "stored.zip", FILES)
    for module in (formats, formats_0_3, formats_0_4, formats_0_5):
        module.store()
        archive(release, output / f"{module.__name__.rpartition('.')[2]}.zip", module.FILES)
    store_starting_files()
    archive(release, output / "starting.zip", STARTING_FILES)


def record_values(output: Path) -> None:
    """Record what the release reads from the archives, and how it trains on from there."""
    from tests.unit.compat import formats, formats_0_3, formats_0_4, formats_0_5, scenario

    functions = [
        *scenario.READERS.values(), scenario.resume, scenario.train_with_plugin, scenario.train_with_minimal_method,
        *formats.READERS.values(), formats.resume_sharded, formats.resume_gossip,
        *formats_0_3.READERS.values(), formats_0_3.resume_leased, formats_0_3.resume_sparse,
        *formats_0_4.READERS.values(), *formats_0_4.RESUMES.values(),
        *formats_0_5.READERS.values(), formats_0_5.resume_runs_of_0_5,
    ]  # fmt: skip
    values = {}
    for function in functions:
        with unpacked(output):
            values[function.__name__] = function()
    write(output, "values", values)


def record_clusters(release: Path, output: Path, names: Sequence[str]) -> None:
    from tests.unit.compat import clusters, scenario

    with scratch():
        write_inputs(scenario.VOCAB)
        clusters.store(names)
        archive(release, output / "clusters.zip", clusters.FILES)


def record_resumes(output: Path, names: Sequence[str]) -> None:
    """Record how the release resumes the runs of ``record_clusters``."""
    from tests.unit.compat import clusters

    with unpacked(output):
        write(output, "clusters", {name: clusters.resume(name) for name in names})


@contextlib.contextmanager
def scratch() -> Iterator[None]:
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        yield


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("commit", help="short hash, which names the output folder")
    parser.add_argument("release", type=Path, help="checkout of the released commit")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS, help="record only these")
    parser.add_argument("--runs", nargs="+", help="in the last two parts, record only these")
    options = parser.parse_args()
    release = options.release.resolve()
    if not (release / "torchtitan_diloco").is_dir():
        parser.error(f"{release} has no torchtitan_diloco/; give a checkout of the release")
    output = RELEASED / options.commit
    output.mkdir(exist_ok=True)
    with scratch():
        (imports := Path("imports").absolute()).mkdir()
        (imports / "tests").symlink_to(ROOT / "tests")  # hides the release's own scenarios
        sys.path[:0] = [str(imports), str(release)]
        os.environ.update(
            PYTHONPATH=os.pathsep.join(sys.path[:2]),
            OMP_NUM_THREADS="1",
            GLOO_SOCKET_IFNAME="lo",
            XDG_CACHE_HOME=os.path.abspath("cache"),
        )
        sys.path.append(str(ROOT / "tests/unit/compat/plugin"))
        import torchtitan_diloco
        from tests.unit.compat import clusters

        assert Path(torchtitan_diloco.__file__).is_relative_to(release), "the release was not imported"
        if "interface" in options.parts:
            record_interface(release, output)
            shutil.copyfile(release / "slurm/island.sbatch", output / "island.sbatch")
        if "archives" in options.parts:
            record_archives(release, output)
        if "values" in options.parts:
            record_values(output)
        if "clusters" in options.parts:
            record_clusters(release, output, options.runs or clusters.RUNS)
        if "resumes" in options.parts:
            record_resumes(output, options.runs or clusters.RUNS)


if __name__ == "__main__":
    main()
