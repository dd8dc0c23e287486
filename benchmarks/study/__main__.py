"""Train every tuned arm through the real trainer with `sweep`, and compare held-out loss and traffic.

    python -m benchmarks.study                                               # about nine hours on two cores
    python -m benchmarks.study --arms dp_adamw diloco --seeds 1 --steps 80   # a trial

Run the same command to resume. Each finished run is stored in the --results file and reused unless its settings change, so
that file alone lets another machine continue. The arms come from the search of `benchmarks.quality_study`, which tunes on
another seed. Every run must merge the same number of tokens and repeat no text; otherwise its arm is not compared and the
exit code is 1. Bytes are those that cross the wide-area links: what the islands send, and what a hub sends to them. Data
parallel's are computed as those of a ring all-reduce of float32 gradients.
"""

import argparse
import json
import shlex
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path

import tomli_w

from benchmarks.paired import machine, require_counts
from benchmarks.study import report
from benchmarks.study.arms import Settings, load_arms
from benchmarks.study.corpus import TEXT, write_inputs
from benchmarks.study.runs import StoredRuns
from benchmarks.study.tuning import BASE, TUNED, edge_warnings, search_problem
from torchtitan_diloco.cli import sweep
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.errors import EXIT_FAILED, EXIT_INTERRUPTED, EXIT_RESUMABLE, EXIT_USAGE, UserError
from torchtitan_diloco.launcher.launch import Dependencies
from torchtitan_diloco.planning.model_size import parameter_count

ARMS_FILE = Path("outputs/study_arms.toml")
FASTER = ["--loss.num_chunks=1", "--parallelism.fsdp_reshard_after_forward=never", "--training.gc_freq=1000"]
"""These only save time, so they stay out of base.toml, whose digest identifies the search."""


def parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--arms", nargs="+", help="arms to run (default: all)")
    parser.add_argument("--seeds", type=int, default=3, help="number of seeds")
    parser.add_argument(
        "--steps",
        type=int,
        default=load_config(BASE).config.training.steps,
        help="inner steps of each island",
    )
    parser.add_argument("--tuned", type=Path, default=TUNED, help="the search's settings")
    parser.add_argument(
        "--results", type=Path, default=Path("outputs/study_results.json"), help="file to create or extend"
    )
    parser.add_argument("--pace", type=float, default=0.0, help="least seconds per step of decoupled islands")
    parser.add_argument("--dry-run", action="store_true", help="report the finished runs, without training")
    arguments = parser.parse_args(argv)
    require_counts(parser, arguments, "seeds", "steps")
    return arguments


def size_of(arguments: argparse.Namespace) -> report.Size:
    base = load_config(BASE).config
    islands, every = base.semi_sync.num_islands, base.semi_sync.sync_every
    if arguments.steps % every:
        raise UserError(f"--steps {arguments.steps}: give a multiple of the sync interval, {every}")
    tokens = islands * arguments.steps * base.training.local_batch_size * base.training.seq_len
    return report.Size(parameter_count(base), islands, arguments.steps, every, tokens, arguments.seeds)


def select_arms(arguments: argparse.Namespace, study: report.Size) -> dict[str, Settings]:
    arms = load_arms(arguments.tuned, study.tokens, study.steps // study.sync_every, arguments.pace)
    if unknown := set(arguments.arms or ()) - arms.keys():
        raise UserError(f"--arms: there is no {', '.join(sorted(unknown))}; choose from {', '.join(arms)}")
    return {name: arms[name] for name in arguments.arms or arms}


def plan(arms: Mapping[str, Settings], study: report.Size) -> sweep.Sweep:
    """Write the arms' file and check every run. A shorter study keeps the shape of the learning-rate schedule."""
    base = load_config(BASE).config
    ARMS_FILE.parent.mkdir(exist_ok=True)
    ARMS_FILE.write_text(tomli_w.dumps(arms))
    options = sweep.SweepOptions(
        file=BASE, arms=ARMS_FILE, seeds=study.seeds, max_runs=len(arms) * study.seeds
    )
    warmup = base.lr_scheduler.warmup_steps * study.steps // base.training.steps
    lengths = {
        "training.steps": study.steps,
        "validation.freq": study.steps,
        "lr_scheduler.warmup_steps": warmup,
    }
    return sweep.plan(options, ["--job.name=study", *FASTER, *(f"--{key}={n}" for key, n in lengths.items())])


def train_missing(planned: sweep.Sweep, stored: StoredRuns, edges: Dependencies) -> int:
    """Train the runs one at a time, storing each before the next. Return EXIT_RESUMABLE if interrupted."""
    missing = [trial for trial in planned.trials if trial not in stored]
    for number, trial in enumerate(missing, 1):
        print(f"\nrun {number} of the {len(missing)} that are left", flush=True)
        if sweep.execute(replace(planned, trials=[trial]), edges) == EXIT_RESUMABLE:
            return EXIT_RESUMABLE
        stored.row(trial)
    return 0


def run(argv: Sequence[str], edges: Dependencies) -> int:
    arguments = parse(argv)
    command = shlex.join(["python", "-m", "benchmarks.study", *argv])
    study = size_of(arguments)
    arms = select_arms(arguments, study)
    search = json.loads(arguments.tuned.read_text())
    if study.is_full and not arguments.dry_run and (problem := search_problem(search)):
        raise UserError(
            f"--tuned: {arguments.tuned} does not suit the full study, because {problem}; "
            "run `python -m benchmarks.quality_study tune` first"
        )
    write_inputs()
    planned = plan(arms, study)
    stored = StoredRuns(arguments.results, arms, TEXT)
    code = 0 if arguments.dry_run else train_missing(planned, stored, edges)
    runs = [stored.row(trial) for trial in planned.trials]
    results = report.collect(runs, study)
    problems = [f"{name}, {problem}" for name, one in results.items() for problem in one.problems]
    notes = [*report.timing_notes(runs, study), *edge_warnings(search)]
    trial = "" if study.is_full else "; TOO SMALL for conclusions"
    print(f"\ncommand: {command}\nmachine: {machine()}\nsize: {asdict(study)}{trial}\n")
    print(report.table(results, study), "", *report.targets(results, study), sep="\n")
    print(*notes, *(f"check failed: {problem}" for problem in problems), sep="\n")
    record = {name: {"settings": arms[name]} | asdict(one) for name, one in results.items()}
    stored.save(
        {"command": command, "machine": machine(), "size": asdict(study), "arms": record, "notes": notes}
    )
    return code or (EXIT_FAILED if problems else 0)


def main(argv: Sequence[str]) -> int:
    try:
        return run(argv, Dependencies())
    except UserError as error:
        print(f"error: {error}", file=sys.stderr)
        return EXIT_USAGE
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
