"""Print the manual's tables from the results of `benchmarks.study`."""

import argparse
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

from benchmarks.quality_study.comparison import read_results
from benchmarks.quality_study.report import (
    RESULTS,
    Results,
    markdown,
    marked_change,
    outer_settings,
    with_range,
)
from benchmarks.quality_study.search import INNER_LR
from benchmarks.study.arms import DATA_PARALLEL
from benchmarks.study.report import Size
from torchtitan_diloco.errors import UserError

COMMITTED = RESULTS / "study.json"
METHODS = {
    "one_island": "One island, a quarter of the tokens",
    "dp_adamw": "Data parallel, AdamW",
    "dp_muon": "Data parallel, Muon",
    "diloco": "DiLoCo",
    "rda_hybrid": "DiLoCo, RDA hybrid",
    "iso_c": "DiLoCo, Iso-C",
    "iso_c_fast": "DiLoCo, fast Iso-C",
    "muloco": "MuLoCo",
    "muloco_rda_int4": "MuLoCo, RDA, int4, H = 20",
    "gossip": "Gossip",
    "sparseloco": "SparseLoCo",
    "decoupled": "Decoupled",
    "recipe_14b_fp4": "Decoupled, streamed, RDA hybrid, fp4",
    "decoupled_iso_c_int4": "Decoupled, streamed, fast Iso-C, int4",
}
CHANGES = (
    ("diloco", "diloco_fp4", "fp4"),
    ("diloco", "decoupled_like_diloco", "Decoupled"),
    ("decoupled", "decoupled_paced", "Paced steps"),
    ("recipe_14b_fp4", "recipe_14b_fp32", "fp32"),
    ("recipe_14b_fp4", "recipe_14b_int4", "int4"),
    ("recipe_14b_fp4", "recipe_14b_fp4_feedback", "Error feedback"),
)
"""A tuned arm, its variant, and what the variant changes."""


def method_table(arms: Results, study: Size) -> str:
    """Compare each method with both kinds of data parallel."""
    rows = []
    for name, label in METHODS.items():
        losses, settings, sent = arms[name]["losses"], arms[name]["settings"], fmean(arms[name]["sent"])
        gaps = [marked_change(losses, arms[other]["losses"]) * (name != other) for other in DATA_PARALLEL]
        fewer = f"{study.data_parallel_bytes / sent:,.0f}x" if sent else ""
        tuned = [f"{settings[INNER_LR]:.2g}", outer_settings(settings)]
        rows.append([label, with_range(losses), *gaps, fewer, *tuned])
    gap_columns = ["Against AdamW", "Against Muon"]
    return markdown(
        ["Method", "Loss (range)", *gap_columns, "Fewer bytes", "Inner lr", "Outer lr / momentum"], rows
    )


def change_table(arms: Results) -> str:
    """Compare each variant with the arm whose tuned settings it keeps."""
    rows = []
    for base, variant, label in CHANGES:
        losses = arms[variant]["losses"]
        rows.append([METHODS[base], label, with_range(losses), marked_change(losses, arms[base]["losses"])])
    return markdown(["Arm", "Changed to", "Loss (range)", "Change"], rows)


def tables(path: Path = COMMITTED) -> tuple[str, str]:
    """Return the tables for docs/measurements.md and the README. Raises UserError unless the study is complete and fair."""
    stored = read_results(path)
    arms = stored["arms"]
    needed = [*METHODS, *(variant for _, variant, _ in CHANGES)]
    if unusable := [name for name in needed if name not in arms or arms[name]["problems"]]:
        raise UserError(
            f"{path}: these arms are missing or failed a check: {', '.join(unusable)}; "
            f"run `python -m benchmarks.study --results {path}`"
        )
    return method_table(arms, Size(**stored["size"])), change_table(arms)


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--results", type=Path, default=COMMITTED, help="default: the committed results")
    try:
        print("\n\n".join(tables(parser.parse_args(argv).results)))
    except UserError as error:
        parser.error(str(error))


if __name__ == "__main__":
    main()
