"""Real datasets can be named in one line, and every refusal that is guessed from names has a way out."""

import gzip
import re
from pathlib import Path

import pyarrow as pa
import pyarrow.json
import pyarrow.parquet as pq
import pytest

from harness.real_run import REPO
from tests.helpers.hugging_face import COMMIT, downloads, write_texts
from torchtitan_diloco.data.manifest import load_manifest
from torchtitan_diloco.data.reading import samples
from torchtitan_diloco.data.subsets import declared_subsets, overlap

DOCUMENTS = 200
"""Of each file. A divided corpus needs a few thousand sequences."""
DOLMA = "data/ingredient1-olmocr_science_pdfs-high_quality"
LAYOUTS = {
    "HuggingFaceFW/fineweb-2": (
        ["data/deu_Latn/train/000_00000.parquet", "data/deu_Latn/train/000_00001.parquet"],
        ["data/deu_Latn/test/000_00000.parquet", "data/deu_Latn_removed/train/000_00000.parquet"],
    ),
    "HuggingFaceFW/fineweb-edu": (
        ["sample/10BT/000_00000.parquet", "sample/10BT/001_00000.parquet"],
        ["sample/100BT/000_00000.parquet", "data/CC-MAIN-2024-10/000_00000.parquet"],
    ),
    "mlfoundations/dclm-baseline-1.0": (
        [f"global-shard_0{n}_of_10/local-shard_0_of_10/shard_00000000_processed.jsonl.zst" for n in (1, 3)],
        ["global-shard_02_of_10/local-shard_0_of_10/shard_00000000_processed.jsonl.zst"],
    ),
    "allenai/dolma3_dolmino_mix-100B-1125": (
        [
            f"{DOLMA}-software_dev-2e12/0.jsonl.zst",
            f"{DOLMA}-health-2e12/0.jsonl.zstd",
            "data/ingredient1-a/0.json.gz",
        ],
        ["data/ingredient2-a/0.jsonl.zst"],
    ),
    "bigcode/the-stack-dedup": (
        ["data/python/data-00000-of-00144.parquet", "data/rust/data-00000-of-00021.parquet"],
        ["data/c/data-00000-of-00257.parquet", "programming-languages.json"],
    ),
}
"""The files that the guide's line selects, and others."""


def write_shards(folder, names, key="text"):
    """Write files in the formats that their names give."""
    write_texts(folder, "word", names, DOCUMENTS, key)
    for file in (folder / name for name in names):
        if file.suffix == ".parquet":
            pq.write_table(pyarrow.json.read_json(file), file)
        elif file.suffix == ".gz":
            file.write_bytes(gzip.compress(file.read_bytes()))
        elif file.suffix in (".zst", ".zstd"):
            file.write_bytes(pa.compress(file.read_bytes(), "zstd", asbytes=True))


@pytest.mark.sample(3)
@pytest.mark.parametrize("repository", LAYOUTS)
def test_the_guides_line_selects_a_real_layout(site, hub, monkeypatch, repository):
    guide = (REPO / "docs/guides/data.md").read_text()
    line = re.search(rf"`(hf://datasets/{repository}@COMMIT/[^`]*)`(.*)", guide)
    key = "content" if 'text_key = "content"' in line[2] else "text"
    selected, others = LAYOUTS[repository]
    write_shards(hub.root / repository, [*selected, *others], "content" if "stack" in repository else "text")
    (hub.root / repository / "README.md").write_text("A dataset")
    monkeypatch.setenv("HF_TOKEN", "made-up")
    hub.gated = {"bigcode/the-stack-dedup"}
    site.write(line[1].replace("COMMIT", COMMIT), text_key=key)
    site.prepare()
    assert sorted(downloads(hub.root)) == sorted(f"{repository}/{name}" for name in selected)
    assert load_manifest("data/web").counts.documents == DOCUMENTS * len(selected)


@pytest.fixture(params=["hub", "local"])
def top(request, hub):
    """The address of the dataset org/web, or the path of the same files."""
    return f"hf://datasets/org/web@{COMMIT}" if request.param == "hub" else str(hub.root / "org/web")


@pytest.mark.ci
@pytest.mark.sample(1)
@pytest.mark.parametrize("keys", [{}, {"share": "0-99"}], ids=["whole", "divided"])
@pytest.mark.parametrize(
    "odd, message",
    [
        ("blood/test-0.jsonl", "mixes training and evaluation"),
        ("wiki/0.parquet", "mixes formats"),
        ("wiki/0.jsonl.part", "unfinished copies"),
    ],
)
def test_a_pattern_or_an_exclusion_overrules_a_guess(site, hub, top, keys, odd, message):
    write_shards(hub.root / "org/web", [odd, *(f"web/{number}.jsonl" for number in range(4))])
    site.write(top, **keys)
    assert message in site.prepare(code=2) and not downloads(hub.root)
    for path, prepare_from, more, files in [("a", f"{top}/**/*.*", {}, 5), ("b", top, {"exclude": [odd]}, 4)]:
        site.write(prepare_from, path=path, **keys, **more)
        site.prepare()
        manifests = [load_manifest(file.parent) for file in Path(path).rglob("manifest.json")]
        assert sum(manifest.counts.documents for manifest in manifests) == DOCUMENTS * files


@pytest.mark.parametrize("ending", ["de/*", "de/*/*", "de/**"])
def test_a_wildcard_that_names_no_files_does_not_take_a_test_split(site, hub, ending):
    write_shards(hub.root / "org/web", ["de/train/0.jsonl", "de/test/0.jsonl"])
    site.write(f"hf://datasets/org/web@{COMMIT}/{ending}")
    assert "mixes training and evaluation" in site.prepare(code=2)


def test_a_mistyped_alternative_is_refused(site, hub):
    write_shards(hub.root / "org/web", ["python/0.jsonl", "rust/0.jsonl"])
    site.write(f"hf://datasets/org/web@{COMMIT}/{{python,rusty}}")
    assert "/rusty selects no file" in site.prepare(code=2)


def test_a_list_can_be_accepted(site):
    Path("list").write_text("".join(f"5 {name}\n" for name in ("a.jsonl", "b.jsonl", "c.csv", "test.jsonl")))
    assert "--accept" in site.command("data divide --list list --output web", code=2)
    assert "4 files" in site.command("data divide --list list --output web --accept")


@pytest.mark.ci
@pytest.mark.parametrize("keys", [{}, {"share": "0-99"}], ids=["whole", "divided"])
def test_a_dataset_with_its_own_samples_is_refused_unless_the_run_has_begun(
    site, hub, top, monkeypatch, keys
):
    write_shards(
        hub.root / "org/web", ["data/0.jsonl", "data/1.jsonl", "sample/10BT/0.jsonl", "sample/100BT/0.jsonl"]
    )
    site.write(top, **keys)
    assert re.search(r"subsets \S*sample, \S*data seem to overlap", site.prepare(code=2))
    assert not downloads(hub.root)
    monkeypatch.setattr(samples, "is_new", lambda config: False)
    assert len(samples.open_sources(site.config)["data/web"])


def test_declared_subsets_are_refused_beside_the_whole_and_pass_in_braces(site, hub):
    write_shards(hub.root / "org/web", ["all/0.jsonl", "math/0.jsonl"])
    configs = [
        {"config_name": name, "data_files": [{"split": "train", "path": f"{name}/*"}]}
        for name in ("all", "math")
    ]
    hub.cards["org/web"] = {"configs": configs}
    site.write(f"hf://datasets/org/web@{COMMIT}/*/*.jsonl")
    assert "subsets all, math seem to overlap" in site.prepare(code=2)
    site.write(f"hf://datasets/org/web@{COMMIT}/{{all,math}}")
    site.prepare()


@pytest.mark.parametrize(
    "folders, overlaps",
    [
        ("sample/10BT sample/100BT", True),
        ("finemath-3plus finemath-4plus", True),
        ("v1_6 v1_6-sample", True),
        ("sample/10BT", False),
        ("sample_001 sample_002", False),
        ("1b 2b 1B", False),
        ("data/deu_Latn data/fra_Latn", False),
    ],
)
def test_only_samples_and_thresholds_count_as_overlapping(folders, overlaps):
    assert bool(overlap([f"{folder}/0.parquet" for folder in folders.split()])) == overlaps


@pytest.mark.parametrize("card", [None, [], {"configs": "all"}, {"configs": ["all", {"data_files": 3}]}])
def test_a_card_of_another_form_declares_nothing(card):
    assert not any(declared_subsets(card).values())
