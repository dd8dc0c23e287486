"""Print the results of `benchmarks.time_to_loss`, and draw them (needs matplotlib).

python -m benchmarks.time_to_loss.report outputs/time_to_loss/results.json --plot time_to_loss.png
"""

import argparse
import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import Any

Results = dict[str, Any]

NAMES = {
    "ours": "This package",
    "best_alone": "Fastest island alone, best method",
    "free_link": "Data parallel on a free link (computed)",
    "alone": "Fastest island alone, AdamW",
    "torchft": "TorchFT DiLoCo, fp32",
    "data_parallel": "Data parallel, bf16",
}
CASES = {"no_faults": "Without faults", "faults": "With faults"}
GOALS = {"best_alone": 1.6, "torchft": 2, "data_parallel": 20}
"""How many times as long as ours an arm should take."""
MAX_OVERRUN, MAX_REPEATED, MAX_STEP_ERROR = 0.02, 0.01, 0.15
END_OF_TEXT = "end of the text"


def with_range(values: Sequence[float], form: str, unit: str = "") -> str:
    """Return the median of the seeds, and their range if they differ."""
    middle, low, high = (format(pick(values), form) for pick in (median, min, max))
    return f"{middle}{unit}" + (f" ({low} to {high})" if low != high else "")


def time_cell(runs: Sequence[Results]) -> str:
    text = with_range([run["seconds"] for run in runs], ",.0f", " s")
    text += " (extrapolated)" if "extrapolated" in runs[0] else ""
    if not (missed := [run["ended"] for run in runs if not run["reached"]]):
        return text
    return f"at least {text}; {len(missed)} of {len(runs)} not reached: {', '.join(dict.fromkeys(missed))}"


def ratio_cell(arm: str, runs: Sequence[Results], ours: Sequence[Results] | None) -> str:
    """Return an arm's time over ours on the same seed, which is a lower bound if the arm did not reach the target.

    A goal is met or missed only if all seeds agree.
    """
    if arm == "ours" or ours is None:
        return ""
    if not all(run["reached"] for run in ours):
        return f"none (goal {GOALS[arm]}: MISSED)" if arm in GOALS else "none"
    ratios = [run["seconds"] / own["seconds"] for run, own in zip(runs, ours, strict=True)]
    reached = all(run["reached"] for run in runs)
    text = f"{'' if reached else 'at least '}{with_range(ratios, '.2f')}"
    if arm not in GOALS:
        return text
    missed = reached and max(ratios) < GOALS[arm]
    verdict = "met" if min(ratios) >= GOALS[arm] else "MISSED" if missed else "not resolved"
    return f"{text} (goal {GOALS[arm]}: {verdict})"


def on_free_link(experiment: Results, seconds: float, faults: bool) -> float:
    """Return the time in which all islands together do what the fastest one does in ``seconds`` without faults."""
    pace_s, speeds = experiment["pace_s"], [1 / slowdown for slowdown in experiment["slowdowns"]]
    seconds /= sum(speeds)
    for fault in experiment["faults"] if faults else ():
        lost = speeds[fault["island"]] / sum(speeds)
        seconds += lost * min(fault["down"] * pace_s, max(0.0, seconds - fault["at"] * pace_s) / (1 - lost))
    return seconds


def with_limit(results: Results) -> Results:
    """Return the arms and, if the best lone island is among them, data parallel on a free link."""
    arms, experiment, limit = results["arms"], results["experiment"], dict[str, list[Results]]()
    for case in CASES if "best_alone" in arms else ():
        step_s = experiment["pace_s"] * arms["best_alone"]["tuning"]["settings"]["training.local_batch_size"]
        for run in arms["best_alone"]["no_faults"]:
            curve = [
                [on_free_link(experiment, step * step_s, case == "faults"), step, loss]
                for _, step, loss in run["curve"]
            ]
            limit.setdefault(case, []).append(run | {"seconds": curve[-1][0], "curve": curve})
    return dict(arms | {"free_link": limit} if limit else arms)


def table(results: Results) -> Iterator[str]:
    arms = with_limit(results)
    yield f"| Arm | {' | Over ours | '.join(CASES.values())} | Over ours |"
    yield "|---" * (1 + 2 * len(CASES)) + "|"
    for arm in filter(arms.__contains__, NAMES):
        cells = [NAMES[arm]]
        for case in CASES:
            runs = arms[arm][case]
            cells += [time_cell(runs), ratio_cell(arm, runs, arms.get("ours", {}).get(case))]
        yield f"| {' | '.join(cells)} |"


def assumptions(results: Results) -> Iterator[str]:
    experiment, link = results["experiment"], results["link"]
    pace_s, reference = experiment["pace_s"], experiment["reference"]
    yield (
        f"Target: a held-out loss of {results['target']:.4f}, which the fastest island alone has after "
        f"{experiment['target_steps'] * pace_s:g} s in its best tuning run. "
        f"Times are the median and range of {results['seeds']} other seeds."
    )
    yield (
        f"Islands: {link['parameters']:,} parameters, at "
        f"{', '.join(f'{pace_s * slowdown:g}' for slowdown in experiment['slowdowns'])} s per sequence."
    )
    yield (
        f"Link: {link['rate'] / 1e6:.3g} Mbit/s and {1000 * link['delay_s']:.2g} ms each way per island. "
        f"The model in float32 takes {link['transfer_s'] / pace_s:.0f} steps of the fastest island, "
        f"as `plan` gives for {reference['file']} with "
        f"{link['reference_parameters'] / 1e9:.1f}B parameters, {link['reference_step_s']:.2f} s per step and "
        f"{reference['wan']}. One second stands for {link['reference_step_s'] / pace_s:.0f} there. "
        "The hub's link is no limit."
    )
    faults = (
        f"island {fault['island']} is killed at {fault['at'] * pace_s:g} s and restarted {fault['down'] * pace_s:g} s later"
        for fault in experiment["faults"]
    )
    yield f"Faults: {'; '.join(faults) or 'none'}."
    yield "TorchFT's 8-bit quantization needs an accelerator. With it, TorchFT would send about a quarter of these bytes."
    for arm, found in results["arms"].items():
        tuning = found["tuning"]
        end = "no neighbour is better" if tuning["converged"] else "some neighbours are untried"
        settings = ", ".join(f"{key} = {value:g}" for key, value in tuning["tuned"].items())
        settings = f"{tuning['method']}, {settings}" if tuning.get("method") else settings
        yield f"{NAMES[arm]}: {settings} ({len(tuning['trials'])} of {experiment['trials']} trials; {end})."
        rejoined = (pair for run in found["faults"] for pair in run.get("rejoined", {}).items())
        if absent := sorted({island for island, back in rejoined if not back}):
            yield f"A run with faults ended before these islands had rejoined: {', '.join(absent)}."
        if basis := found["no_faults"][0].get("extrapolated"):
            yield (
                f"Its time is extrapolated from {basis['step_s']:.2f} s per step on the link (at least "
                f"{basis['predicted_step_s']:.2f} s on a full one) and the steps of an unpaced run."
            )


def warnings(results: Results) -> Iterator[str]:
    """Yield each reason not to publish the results."""
    for arm, found in results["arms"].items():
        trials = found["tuning"]["trials"]
        if short := sum(trial["ended"] == END_OF_TEXT for trial in trials):
            yield f"{NAMES[arm]}: {short} of its trials ran out of text; with a larger `text`, other settings might win"
        if crashed := sum(bool(trial["crashed"]) for trial in trials):
            yield f"{NAMES[arm]}: {crashed} of its trials crashed; run the command again to repeat them"
        if untried := found["tuning"]["untried"]:
            yield f"{NAMES[arm]}: the search never varied {', '.join(untried)}; raise `trials`"
        if any((trial["overrun"] or 0) > MAX_OVERRUN for trial in trials):
            yield f"{NAMES[arm]}: steps overran their pace during tuning"
        timed = [(case, seed, run) for case in CASES for seed, run in enumerate(found[case], 1)]
        for case, seed, run in timed:
            name = f"{NAMES[arm]}, {CASES[case].lower()}, seed {seed}"
            if run["ended"] == END_OF_TEXT:
                yield f"{name}: it ran out of text; use a larger `text`"
            if run.get("overrun", 0) > MAX_OVERRUN:
                yield f"{name}: steps overran their pace by {run['overrun']:.1%}; raise pace_s, or use an idle machine"
            if case == "no_faults" and run["repeated"] > MAX_REPEATED:
                yield f"{name}: {run['repeated']:.1%} of the text was repeated"
            basis = run.get("extrapolated", {})
            if crashes := run["crashes"] + basis.get("crashes", 0):
                yield f"{name}: {crashes} processes exited by themselves; their logs are in the runs folder"
            if basis and basis["step_s"] > (1 + MAX_STEP_ERROR) * basis["predicted_step_s"]:
                yield f"{name}: a step took {basis['step_s'] / basis['predicted_step_s']:.2f} times that of a full link"


def text(results: Results) -> str:
    notes = [*assumptions(results), *(f"WARNING: {warning}." for warning in warnings(results))]
    return "\n".join([*table(results), "", *(f"- {note}" for note in notes)])


def plot(results: Results, path: Path) -> None:
    from matplotlib.figure import Figure

    figure, target = Figure(figsize=(11, 4.5), layout="constrained"), results["target"]
    pace_s = results["experiment"]["pace_s"]
    figure.suptitle("Wall time to a fixed held-out loss on an emulated link, with unequal islands")
    panels = figure.subplots(1, len(CASES), sharex=True, sharey=True)
    for panel, (case, title) in zip(panels, CASES.items(), strict=True):
        for color, arm in enumerate(NAMES):
            runs = with_limit(results).get(arm, {}).get(case, [])
            for run in runs:
                if points := [(seconds, loss) for seconds, _, loss in run["curve"] if loss is not None]:
                    style = f"C{color}{'--' if 'extrapolated' in run else '-'}"
                    label = f"{NAMES[arm]}: {time_cell(runs).partition(';')[0]}" if run is runs[0] else None
                    panel.plot(*zip(*points, strict=True), style, label=label)
                    panel.plot(*points[-1], f"C{color}{'o' if run['reached'] else 'x'}")
        for fault in results["experiment"]["faults"] if case == "faults" else ():
            panel.axvspan(fault["at"] * pace_s, (fault["at"] + fault["down"]) * pace_s, color="0.9")
        panel.axhline(target, color="k", linestyle=":", linewidth=1)
        panel.set(title=title, xlabel="Wall time (s)", xscale="log")
        panel.xaxis.get_major_locator().set_params(subs=(1, 2, 5))
        panel.xaxis.set_major_formatter("{x:g}")
        panel.xaxis.set_minor_formatter("")
        panel.legend(loc="upper center", bbox_to_anchor=(0.5, -0.17), frameon=False)
        panel.grid(alpha=0.3)
    panels[0].set(ylabel="Held-out loss", ylim=(target - 0.1, target + 1.5))
    figure.savefig(path, dpi=130)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("results", type=Path)
    parser.add_argument("--plot", type=Path, help="write the figure to this file")
    arguments = parser.parse_args()
    results = json.loads(arguments.results.read_text())
    print(text(results))
    if arguments.plot:
        plot(results, arguments.plot)


if __name__ == "__main__":
    main()
