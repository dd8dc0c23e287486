"""Tune and compare methods by held-out loss, with all islands in one process. Run the same command to resume.

tune          the arms of benchmarks.study, on its model and text; writes the settings that it reads
momentum      where high outer momentum starts to do harm
rules         the merge rules against the mean
rules-mixed   the same with different text per island
"""

import argparse
import sys
from collections.abc import Sequence
from dataclasses import fields, replace
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

from benchmarks.paired import require_counts
from benchmarks.quality_study import momentum, rules
from benchmarks.quality_study.arms import study_arms
from benchmarks.quality_study.comparison import Arm, Budget, Comparison, Record, require_fair
from benchmarks.quality_study.report import tuned_table
from benchmarks.quality_study.workload import Characters, Size, Workload
from benchmarks.study import corpus
from benchmarks.study.tuning import BASE, TUNED, edge_warnings, search_problem
from harness.character_text import GCIDE, KJV
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.events import write_json

BUDGETS = {"tune": Budget(12, 24, 0)}
BUDGETS |= dict.fromkeys(("rules", "rules-mixed"), Budget(12, 24, 3))
UNTUNED = Budget(0, 0, 3)


def parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    commands = parser.add_subparsers(dest="experiment", required=True)
    for name in ("tune", "momentum", "rules", "rules-mixed"):
        command = commands.add_parser(name, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
        add, budget = command.add_argument, BUDGETS.get(name, UNTUNED)
        command.set_defaults(**vars(budget))
        add("--results", type=Path, required=True, help="JSON file to create or extend")
        add("--arms", nargs="+", default=["*"], help="shell patterns of arm names")
        add("--processes", type=int, default=1, help="runs at a time, each on one core")
        if budget.trials:
            add("--trials", type=int, default=budget.trials, help="trials per arm")
            add("--max-trials", type=int, default=budget.max_trials, help="while a best trial is on an edge")
        if name == "tune":
            add("--config", type=Path, default=BASE, help="model, text, batch and schedule")
            add("--steps", type=int, help="tune on a shorter run than the file's")
            add(
                "--full-trials",
                type=int,
                default=6,
                help="full-length trials per arm after --steps; 0 for none",
            )
            add("--bfloat16", action="store_true", help="multiply in bfloat16, which is faster on some CPUs")
            add("--tuned", type=Path, default=TUNED, help="JSON file for the best settings")
        else:
            add("--seeds", type=int, default=budget.seeds, help="runs of each arm's best settings")
            add("--text", type=Path, default=GCIDE, help="gzipped text")
            for size in fields(Size):
                add(
                    f"--{size.name.replace('_', '-')}", type=int, default=size.default, help="size of the run"
                )
    args = parser.parse_args(argv)
    unused = {name for name, value in vars(BUDGETS.get(args.experiment, UNTUNED)).items() if not value}
    if getattr(args, "full_trials", None) == 0:
        unused.add("full_trials")
    require_counts(
        parser, args, *(name for name, v in vars(args).items() if type(v) is int and name not in unused)
    )
    return args


def experiment(args: argparse.Namespace) -> tuple[Workload, list[Arm]]:
    if args.experiment == "tune":
        from benchmarks.quality_study.llama import Llama  # imports TorchTitan

        if args.config.resolve() == BASE.resolve():
            corpus.write_inputs()
        llama = Llama(args.config, args.steps, args.bfloat16)
        return llama, study_arms(llama.config({}))
    if not args.text.is_file():
        raise UserError(f"--text {args.text} does not exist; install dict-gcide or name a gzipped text file")
    characters = Characters(
        Size(**{size.name: getattr(args, size.name) for size in fields(Size)}), (args.text,)
    )
    if args.experiment == "rules-mixed":
        return replace(characters, texts=(args.text, KJV)), rules.ARMS
    arms = {"momentum": momentum.ARMS, "rules": rules.ARMS}
    return characters, arms[args.experiment]


def selected(arms: Sequence[Arm], patterns: Sequence[str]) -> list[Arm]:
    for pattern in patterns:
        if not any(fnmatch(arm.name, pattern) for arm in arms):
            raise UserError(f"--arms {pattern} matches none of {', '.join(arm.name for arm in arms)}")
    return [arm for arm in arms if any(fnmatch(arm.name, pattern) for pattern in patterns)]


def run(args: argparse.Namespace) -> None:
    workload, arms = experiment(args)
    comparison = Comparison(workload, selected(arms, args.arms), args.results)
    comparison.run(Budget(args.trials, args.max_trials, args.seeds), args.processes)
    rows = comparison.results["arms"]
    if args.trials:
        print(tuned_table(rows))
    if args.experiment == "tune":
        finish_tuning(args, comparison, arms)


def finish_tuning(args: argparse.Namespace, proxy: Comparison, arms: Sequence[Arm]) -> None:
    """Write the search's best settings. If its runs were shortened, refine them at full length and write them again."""
    rows = proxy.results["arms"]
    if missing := [arm.name for arm in arms if arm.name not in rows]:
        print(f"{args.tuned} is not written until these arms are tuned too: {', '.join(missing)}")
        return
    rows = {arm.name: rows[arm.name] for arm in arms}
    require_fair(rows)
    search = {"design": proxy.results["design"], "trials": len(rows[arms[0].name]["trials"])}
    search["edges"] = {name: row["edges"] for name, row in rows.items() if row["edges"]}
    print(*edge_warnings(search), sep="\n")
    if args.tuned.resolve() == TUNED.resolve() and (problem := search_problem(search)):
        print(f"{args.tuned} is not replaced, because {problem}; name another file with --tuned")
        return
    write_tuned(args.tuned, search, rows)
    workload, _ = experiment(argparse.Namespace(**vars(args) | {"steps": None}))
    if not args.full_trials or workload.describe() == search["design"]:
        return
    refined = [Record(arm, rows[arm.name]).refined() for arm in arms]
    full = Comparison(workload, refined, args.results.with_suffix(".full.json"))
    full.run(Budget(args.full_trials, args.full_trials, 0), args.processes)
    rows = {record.arm.name: record.row for record in full.records}
    require_fair(rows)
    print(tuned_table(rows))
    write_tuned(args.tuned, search | {"full_trials": len(rows[arms[0].name]["trials"])}, rows)


def write_tuned(path: Path, search: dict[str, Any], rows: dict[str, Any]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    write_json(path, search | {"arms": {name: row["settings"] for name, row in rows.items()}})
    print(f"Wrote {path}")


if __name__ == "__main__":
    try:
        run(parse(sys.argv[1:]))
    except UserError as error:
        print(error, file=sys.stderr)
        sys.exit(2)
