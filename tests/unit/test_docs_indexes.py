"""The indexes of the docs and the benchmarks are complete, and benchmarks run as modules."""

import re
from pathlib import Path

REPO = Path(__file__).parents[2]
DOCS, BENCHMARKS = REPO / "docs", REPO / "benchmarks"


def test_the_index_lists_every_page():
    listed = {DOCS / link for link in re.findall(r"\]\(([\w/-]+\.md)\)", (DOCS / "index.md").read_text())}
    pages = {page for page in DOCS.rglob("*.md") if page.parent.name != "sites"}
    assert pages - listed == {DOCS / "index.md"}


def test_every_reference_page_belongs_to_a_guide():
    alone = {page.stem for page in DOCS.glob("reference/*.md") if not (DOCS / "guides" / page.name).exists()}
    assert alone == {"cli", "config", "support"}


def test_the_index_lists_every_benchmark():
    modules = {path.stem for path in BENCHMARKS.glob("*.py")}
    packages = {
        ".".join(path.parent.relative_to(BENCHMARKS).parts) for path in BENCHMARKS.glob("*/**/__init__.py")
    }
    programs = {
        f"{path.parent.name}.{path.stem}"
        for path in BENCHMARKS.glob("*/[!_]*.py")
        if '__name__ == "__main__"' in path.read_text()
    }
    listed = re.findall(r"^\| `([\w.]+)` \|", (BENCHMARKS / "README.md").read_text(), re.M)
    assert sorted(listed) == sorted(modules | packages | programs)


def test_no_command_starts_a_benchmark_by_its_path():
    files = [*REPO.glob("*.md"), *DOCS.rglob("*.md"), BENCHMARKS / "README.md", *BENCHMARKS.rglob("*.py")]
    assert [file for file in files if re.search(r"python3? benchmarks/", file.read_text())] == []
