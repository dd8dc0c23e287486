"""The manual's commands and TOML blocks are valid, and the pages that the package names exist. Nothing is executed."""

import re
import shlex
import textwrap
import tomllib
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
import yaml

from tests.helpers.command_lines import parse
from torchtitan_diloco.cli import usage
from torchtitan_diloco.config.load import _Loader, take_config_file
from torchtitan_diloco.config.parsing.overrides import parse_overrides
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.slurm.sites.profiles import load_site
from torchtitan_diloco.workflows.run.chaos.plan import load_plan
from torchtitan_diloco.workflows.run.sweep.grid import parse_axes, read_arms

REPO = Path(__file__).parents[2]
PAGES = [
    str(path.relative_to(REPO))
    for pattern in ("README.md", "CONTRIBUTING.md", "benchmarks/**/*.md", "docs/**/*.md")
    for path in sorted(REPO.glob(pattern))
]
each_page = pytest.mark.parametrize("page", PAGES)

FENCE = re.compile(r"^ *```(\w*)[^\n]*\n(.*?)^ *```$", re.M | re.S)
WORD = r"""(?:'[^']*'|"(?:\\.|[^"\\])*"|\\.|[^\s;&|()<>'"\\])+"""
TOKEN = re.compile(rf"#[^\n]*|[\d&]?[<>]+&? *{WORD}|(?P<end>[;&|()\n])|(?P<word>{WORD})", re.S)
"""A comment, a redirection, the end of a command, or a word."""
SUBSTITUTION = re.compile(r"\$\(\([^()]*\)\)|[$<]\(([^()]*)\)")
VARIABLE = re.compile(r"\$\w+|\$\{[^}]*\}")
HERE_DOCUMENT = re.compile(r"<<-? *['\"]?(\w+)['\"]?([^\n]*\n).*?^\1$", re.M | re.S)
TRAINER = "torchtitan_diloco.train"
NAMED_PAGE = re.compile(r"(?<![\w/.-])(docs/[\w/-]+\.md)(?:#([\w-]+))?")


def blocks(page: str, *languages: str) -> Iterator[tuple[str, str]]:
    """Yield the place and the text of each fenced block in one of the languages."""
    text = (REPO / page).read_text(encoding="utf-8")
    for block in FENCE.finditer(text):
        if block[1] in languages:
            line = text.count("\n", 0, block.start()) + 1
            yield f"{page}:{line}", textwrap.dedent(block[2])


def shell_commands(script: str) -> Iterator[list[str]]:
    """Yield the words of each simple command. Variables and substitutions become "1", which is a path and a number."""
    script = HERE_DOCUMENT.sub(r"\2", script.replace("\\\n", " "))
    while inner := SUBSTITUTION.search(script):
        yield from shell_commands(inner[1] or "")
        script = f"{script[: inner.start()]}1{script[inner.end() :]}"
    words: list[str] = []
    for token in TOKEN.finditer(VARIABLE.sub("1", script) + "\n"):
        if token["word"]:
            words += shlex.split(token["word"])
        elif token["end"] and words:
            yield words
            words = []


def own_commands(script: str) -> Iterator[list[str]]:
    """Yield the arguments of each call of torchtitan-diloco. A call of the trainer begins with TRAINER."""
    for words in shell_commands(script):
        for index, word in enumerate(words):
            module = word if words[index - 1 : index] == ["-m"] else ""
            is_program = f"bin/{word}".endswith("bin/torchtitan-diloco") and "pip" not in words[:index]
            if is_program or module in ("torchtitan_diloco", TRAINER):
                yield words[index + (module != TRAINER) :]
                break
            if "torchtitan-diloco " in word and Path(words[0]).name in (
                "ssh",
                "bash",
                "sh",
                "sbatch",
                "tmux",
            ):
                yield from own_commands(word.removeprefix("--wrap="))


def mistake_in(argv: list[str]) -> str:
    try:
        options, overrides = (None, take_config_file(argv[1:])[1]) if argv[:1] == [TRAINER] else parse(argv)
        parse_axes(getattr(options, "grid", ()))
    except UserError as error:
        return str(error)
    return "; ".join(f"{each.key}: {each.mistake}" for each in parse_overrides(overrides) if each.mistake)


@each_page
def test_the_real_parsers_accept_every_command(page: str) -> None:
    wrong = [
        f"{place}: torchtitan-diloco {shlex.join(argv)}\n{mistake}"
        for place, script in blocks(page, "bash", "sh")
        for argv in own_commands(script)
        if (mistake := mistake_in(argv))
    ]
    assert not wrong, "\n".join(wrong)


@each_page
def test_every_benchmark_and_test_that_a_page_names_exists(page: str) -> None:
    text = (REPO / page).read_text(encoding="utf-8")
    modules = re.findall(r"-m ((?:benchmarks|harness|tests)\.[\w.]*\w)", text)
    scripts = [REPO / module.replace(".", "/") for module in modules]
    missing = [
        each for each in scripts if not (each.with_suffix(".py").exists() or (each / "__main__.py").exists())
    ]
    missing += [REPO / file for file in re.findall(r"\btests/[\w/]+\.py", text) if not (REPO / file).exists()]
    assert missing == []


@pytest.mark.parametrize("page", ["docs/measurements.md", "benchmarks/figures.md"])
def test_every_section_of_the_measurements_names_its_command(page: str) -> None:
    sections = re.findall(r"^###+ (.*)\n((?:(?!##).*\n)*)", (REPO / page).read_text(), re.M)
    command = re.compile(r"python -m |`pytest |`plan \w|`torchtitan-diloco |The same command")
    assert sections
    assert [heading for heading, text in sections if not command.search(text)] == []


@each_page
def test_a_run_without_a_hub_is_called_one_with_a_lighthouse(page: str) -> None:
    text = (REPO / page).read_text(encoding="utf-8")
    assert re.findall(r"(?:over|with)\s+gloo\b", text, re.I) == []


def test_the_help_begins_with_the_commands_of_a_first_run() -> None:
    _, local, clusters, *_ = usage().split("\n\n")
    commands = [*own_commands(local), *own_commands(clusters)]
    assert [argv[0] for argv in commands] == ["init", "run", "status", "export", "init", "hub", "hub"]
    assert [mistake for argv in commands if (mistake := mistake_in(argv))] == []


def test_commands_are_found_in_any_shell_syntax() -> None:
    script = r"""
        pip install torchtitan-diloco  # it's not torchtitan-diloco run
        cd x && nohup torchtitan-diloco hub serve \
            'a b.toml' --restart >>hub.log 2>&1 &
        step=$(.venv/bin/torchtitan-diloco status "$RUN" --json | jq '.a | .b'); kill $(cat pid)
        for i in 0 1; do A=b python -m torchtitan_diloco hub add a#b --island $((i + 1)) < /dev/null; done
        ssh site 'cd run; torchtitan-diloco slurm status run'
        torchrun -m torchtitan_diloco.train --job.config_file a
    """
    assert sorted(own_commands(script + "cat >f <<'END'\ntorchtitan-diloco isn't run\nEND\n")) == [
        ["hub", "add", "a#b", "--island", "1"],
        ["hub", "serve", "a b.toml", "--restart"],
        ["slurm", "status", "run"],
        ["status", "1", "--json"],
        [TRAINER, "--job.config_file", "a"],
    ]


@pytest.mark.parametrize(
    "command",
    [
        "train a.toml",
        "hub start a.toml",
        "run a.toml --iland 2",
        "run a.toml --semi_sync.codec.wires int4",
        "status run --training.steps 3",
        "sweep a.toml --grid optimizer.rate=1,2",
        "export run --format hf",
        "mirror a",
        "build-env wheels",
        f"{TRAINER} --job.config_file a --island.number 1",
    ],
)
def test_a_wrong_command_is_noticed(command: str) -> None:
    assert mistake_in(command.split())


def toml_mistake(text: str, folder: Path) -> str:
    """Check a block as part of a run's file, unless it is a fault plan or begins with a name like `# sites/NAME.toml`."""
    named = re.match(r"# (\S+\.toml)\b", text)
    name = Path(named[1] if named else "run.toml")
    file = folder / ("sites" if name.parent.name == "sites" else "") / name.name
    file.parent.mkdir(exist_ok=True)
    file.write_text(text, encoding="utf-8")
    try:
        document = tomllib.loads(text)
        if name.parent.name == "sites":
            load_site(name.stem, folder / "run.toml")
        elif name.stem.endswith("arms"):
            read_arms(file)
        elif document.keys() & {"duration_s", "faults", "random"}:
            load_plan(file, range(100))
        elif name.name not in ("pyproject.toml", "tokens.toml"):
            loader = _Loader(str(file))  # only reads; the rules between keys need a complete file
            loader.read_file()
            try:
                loader.problems.raise_if_any()
            except UserError as error:
                return "\n".join(re.findall(r".*(?:unknown (?:key|section)|gone in).*", str(error)))
    except (tomllib.TOMLDecodeError, UserError) as error:
        return str(error)
    return ""


@each_page
def test_every_toml_block_has_only_known_keys(page: str, tmp_path: Path) -> None:
    wrong = [
        f"{place}: {mistake}"
        for place, text in blocks(page, "toml")
        if (mistake := toml_mistake(text, tmp_path))
    ]
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize(
    "text",
    [
        "[training",
        "[training]\nstep = 1",
        "[[islands]]\nid = 0\nslurm.project = 'a'",
        "[[data.sources]]\npath = 'a'\nwieght = 1",
        "# sites/mine.toml\npartitoin = 'a'",
        "# arms.toml\n[a]\noptimizer.rate = 1",
        "duration_s = 1\nsead = 1",
    ],
)
def test_a_wrong_toml_block_is_noticed(text: str, tmp_path: Path) -> None:
    assert toml_mistake(text, tmp_path)


@cache
def anchors(page: Path) -> set[str]:
    """Return the explicit anchors, and those that GitHub gives the headings."""
    text = FENCE.sub("", page.read_text(encoding="utf-8"))
    headings = re.findall(r"^#+ (.*)", text, re.M)
    slugs = {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}
    return slugs | set(re.findall(r'<a id="([^"]+)"', text))


@pytest.mark.parametrize("folder", ["torchtitan_diloco", "train_configs", "slurm", "scripts"])
def test_every_page_that_the_source_names_exists(folder: str) -> None:
    wrong = []
    for file in sorted((REPO / folder).rglob("*")):
        if file.is_file() and "__pycache__" not in file.parts:
            for named in NAMED_PAGE.finditer(file.read_text(encoding="utf-8", errors="replace")):
                page = REPO / named[1]
                if not page.is_file() or (named[2] and named[2] not in anchors(page)):
                    wrong.append(f"{file.relative_to(REPO)} names {named[0]}, which does not exist")
    assert not wrong, "\n".join(wrong)


@cache
def redirects() -> dict[str, str]:
    return yaml.safe_load((REPO / "mkdocs.yml").read_text())["extra"]["redirects"]


def test_no_two_entries_of_the_menu_share_a_label() -> None:
    menu = (REPO / "mkdocs.yml").read_text().partition("\nnav:")[2]
    labels = re.findall(r"^ *- ([^:]+):", menu, re.M)
    assert labels
    assert [label for label in labels if labels.count(label) > 1] == []


@pytest.mark.parametrize("link", (REPO / "tests/unit/compat/printed_links.txt").read_text().split())
def test_a_link_that_a_release_prints_still_leads_somewhere(link: str) -> None:
    printed, _, printed_anchor = link.removeprefix("docs/").partition("#")
    page, _, default_anchor = redirects().get(printed, printed).partition("#")
    anchor = printed_anchor or default_anchor
    assert (REPO / "docs" / page).is_file()
    assert not anchor or anchor in anchors(REPO / "docs" / page)
