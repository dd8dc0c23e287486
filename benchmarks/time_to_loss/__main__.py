"""Measure the wall time to a fixed held-out loss, with unequal islands on an emulated link.

    sudo .venv/bin/python -m benchmarks.time_to_loss    # Linux; several hours. Run it again to resume.

experiment.toml holds the model, islands, faults and search spaces. Every arm runs the real trainer:

    ours           this package, with the file's settings or those of --recipe
    alone          the fastest island by itself with AdamW; after a fault it restarts from its checkpoint
    best_alone     the same with the best of our arm's inner optimizers, merge rules and outer optimizers
    torchft        TorchTitan's TorchFT DiLoCo, with fragments, a sync delay and each island's H in proportion to its speed
    data_parallel  per-step averaging of bfloat16 gradients, with all computation hidden behind the transfer; after a fault
                   the whole job restarts from a checkpoint of its last step

Limit. Data parallel on a free link is one model with the compute of all islands, whose best settings are therefore those of
best_alone. The report dates that arm's steps by the islands' combined speed. A fault costs only the work of its island.

Link. Sending the model takes as many steps as `plan` gives for 12B parameters on 2 Gbit/s. Steps are padded with sleep to
emulate accelerator time, and the report warns if they overran. The clock starts when all islands are ready.

Loss. One island saves the global model during that padding, at times 3% apart. The benchmark's own process scores these
snapshots on one held-out set. The learning rate is constant after the warm-up, so no arm depends on a horizon. In place of
a decay, the mean of the snapshots in the last fifth of the elapsed time is scored too, and the lower loss counts. A run
stops before it would repeat text.

Target. It is the loss that the fastest island alone has after `target_steps`, in the best of its tuning runs.

Tuning. Each arm gets the same search and number of trials, without faults. It first tries each of its `methods`.
Our trials run on the link. The other arms' loss per step does not depend on time, so their trials run unpaced and are ranked
by their time on a full link. A trial that crashes is repeated once and never stored.
The timed runs use the best settings on each of --seeds other seeds.

Extrapolation. Data parallel would take hours. It runs on the link once per case, until a few steps after the last fault, and
computes only one sequence per step there, so that the transfer hides its computation. Each seed's remaining steps to the
target, from an unpaced run, are counted at the measured step time. To repeat only the runs on the link, pass
`--extend RESULTS --retime` and a new --folder.
"""

import argparse
import hashlib
import json
import os
import shlex
import sys
from collections.abc import Sequence
from dataclasses import asdict
from functools import reduce
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from benchmarks.paired import machine, require_counts
from benchmarks.time_to_loss import report
from benchmarks.time_to_loss.earlier import load_earlier
from benchmarks.time_to_loss.experiment import (
    ALONE,
    ARMS,
    DATA_PARALLEL,
    DEFAULT,
    Experiment,
    load_experiment,
    scale_link,
)
from torchtitan_diloco.errors import UserError


def parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--experiment", type=Path, default=DEFAULT, help="default: experiment.toml")
    parser.add_argument("--recipe", type=Path, help="take our arm's [semi_sync] from this run file")
    selection = parser.add_mutually_exclusive_group()
    selection.add_argument("--arms", nargs="+", choices=ARMS, default=ARMS)
    selection.add_argument(
        "--retime", action="store_true", help="with --extend: repeat only data parallel's runs on the link"
    )
    parser.add_argument("--extend", type=Path, help="keep the target and the other arms of this results file")
    parser.add_argument("--seeds", type=int, default=3, help="timed runs of each arm and case")
    parser.add_argument(
        "--folder",
        type=Path,
        default=Path("outputs/time_to_loss"),
        help="for finished runs, results and figure",
    )
    arguments = parser.parse_args(argv)
    require_counts(parser, arguments, "seeds")
    if arguments.retime and not arguments.extend:
        parser.error("--retime needs --extend with the results to time again")
    return arguments


def measure(
    experiment: Experiment,
    arms: Sequence[str],
    seeds: int,
    folder: Path,
    extend: Path | None = None,
    retime: bool = False,
) -> dict[str, Any]:
    """Return the results of ``arms``, reusing the finished runs in ``folder``. Imports TorchTitan, which takes seconds."""
    import torch

    from benchmarks.study.corpus import write_text
    from benchmarks.time_to_loss.arms import DELAY_SHARE, Layout
    from benchmarks.time_to_loss.comparison import Comparison, StoredRuns
    from benchmarks.time_to_loss.evaluator import Evaluator
    from benchmarks.time_to_loss.run import Run, Runner, write_config
    from torchtitan_diloco.config.load import load_config
    from torchtitan_diloco.config.schema.run import RunConfig
    from torchtitan_diloco.data.preparing.prepare import prepare

    def checked(arm: str, changes: dict[str, Any]) -> RunConfig:
        layout = Layout(experiment, arm, experiment.arms[arm].settings | changes)
        file = write_config(Run(layout, 1, timed=True), 0, corpus, "http://127.0.0.1:1", runs)
        try:
            return load_config(file).with_model().config
        except UserError as error:
            raise UserError(f"arm {arm}, with {changes or 'its settings'}:\n{error}") from None
        finally:
            file.unlink()

    torch.set_num_threads(1)
    runs, corpus, defaults = folder / "runs", folder / "corpus", {}
    runs.mkdir(parents=True, exist_ok=True)
    for name, arm in experiment.arms.items():  # report a wrong setting now rather than an hour later
        config = checked(name, {})
        for method in arm.methods.values():
            checked(name, method)
        for key, values in arm.search.items():
            for value in values:
                checked(name, {key: value})
            if key != DELAY_SHARE:
                defaults[key] = reduce(getattr, key.split("."), RunConfig())
    config = checked(ALONE, {})
    corpus /= f"{hashlib.sha256(experiment.text.encode()).hexdigest()[:8]}-{config.training.seq_len}"
    if not corpus.exists():
        text: str | Path = experiment.text
        if text == "gcide":
            write_text(text := folder / "gcide.txt")
        prepare([text], config.model.hf_assets_path, config.training.seq_len, corpus)
    evaluator = Evaluator(checked(ALONE, {}), experiment.held_out_sequences)
    link = scale_link(experiment, evaluator.parameters)
    comparison = Comparison(
        experiment, link, StoredRuns(runs, link, Runner(corpus, link, evaluator)), defaults
    )
    if extend:
        earlier = load_earlier(extend, experiment, link, [] if retime else arms, seeds)
        head, target, tunings, found = {"extends": earlier.origin}, earlier.target, {}, dict(earlier.arms)
    else:
        target, alone = comparison.fix_target()
        head, tunings, found = {}, {ALONE: alone}, {}
    losses = [None] * seeds
    if retime:
        if DATA_PARALLEL not in found:
            raise UserError(f"--retime: {extend} has no such runs; add them with --arms {DATA_PARALLEL}")
        arms, losses = [DATA_PARALLEL], found[DATA_PARALLEL]["no_faults"]
        tunings[DATA_PARALLEL] = found[DATA_PARALLEL]["tuning"]
    for arm in arms:
        tuning = tunings.get(arm) or comparison.tune(arm, target)
        found[arm] = {"tuning": tuning} | {
            case: [
                comparison.time(arm, tuning["settings"], target, seed, case == "faults", losses[seed - 1])
                for seed in range(1, seeds + 1)
            ]
            for case in report.CASES
        }
    return head | {
        "experiment": asdict(experiment),
        "link": asdict(link),
        "target": target,
        "seeds": seeds,
        "arms": found,
    }


def main(argv: Sequence[str]) -> int:
    arguments = parse(argv)
    folder = arguments.folder.resolve()
    try:
        experiment = load_experiment(arguments.experiment, arguments.recipe)
        if os.geteuid():
            raise UserError("network namespaces need root; run this with sudo")
        found = measure(
            experiment, arguments.arms, arguments.seeds, folder, arguments.extend, arguments.retime
        )
    except UserError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    head = {"command": shlex.join(["python", "-m", "benchmarks.time_to_loss", *argv]), "machine": machine()}
    results = json.loads(json.dumps(head | found), parse_constant=lambda _: None)  # JSON has no infinity
    (folder / "results.json").write_text(json.dumps(results, indent=1) + "\n")
    print(f"\n{report.text(results)}\n\nwrote {folder / 'results.json'}")
    if find_spec("matplotlib"):
        report.plot(results, folder / "time_to_loss.png")
        print(f"wrote {folder / 'time_to_loss.png'}")
    else:
        print("To draw the figure, install the `benchmarks` extra and run this again.")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
