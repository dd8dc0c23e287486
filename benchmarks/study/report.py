"""Check that the study's comparison is fair, and give its table and targets."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean

from benchmarks.study.arms import ALONE, DATA_PARALLEL
from benchmarks.study.lockstep import deviations
from torchtitan_diloco.observe.views.tables import Row
from torchtitan_diloco.units import size

TOKEN_TOLERANCE = 0.01
"""One round of the full study. A token budget ends a run within about half of that."""
MIN_PARAMETERS, MIN_ISLANDS, MIN_ROUNDS, MIN_SEEDS = 250_000, 4, 40, 3
FEWER_BYTES = 100


@dataclass(frozen=True)
class Size:
    """What all arms share. ``tokens`` are those of all islands."""

    parameters: int
    islands: int
    steps: int
    sync_every: int
    tokens: int
    seeds: int

    @property
    def data_parallel_bytes(self) -> int:
        """A ring all-reduce of float32 gradients at every step: M islands send 2 (M - 1) x 4 bytes per parameter in all."""
        return 2 * (self.islands - 1) * 4 * self.parameters * self.steps

    @property
    def is_full(self) -> bool:
        return (
            self.parameters >= MIN_PARAMETERS
            and self.islands >= MIN_ISLANDS
            and self.steps >= MIN_ROUNDS * self.sync_every
            and self.seeds >= MIN_SEEDS
        )


@dataclass(frozen=True)
class Result:
    """One arm over all seeds. With ``problems``, it is compared with no other arm."""

    losses: list[float]
    tokens: list[int]
    sent: list[int]
    problems: list[str]

    @property
    def loss(self) -> float:
        return fmean(self.losses)


def collect(runs: Sequence[Row], study: Size) -> dict[str, Result]:
    """Group the stored rows by arm, and check each run."""
    results: dict[str, Result] = defaultdict(lambda: Result([], [], [], []))
    for run in runs:
        result = results[run["arm"]]
        result.problems.extend(f"seed {run['seed']}: {problem}" for problem in _problems(run, study))
        if run["held_out_loss"] is not None:
            result.losses.append(run["held_out_loss"])
            result.tokens.append(run["tokens_merged"])
            result.sent.append(study.data_parallel_bytes if run["arm"] in DATA_PARALLEL else run["bytes"])
    return dict(results)


def _problems(run: Row, study: Size) -> Iterator[str]:
    if run["state"] != "done" or run["held_out_loss"] is None:
        yield f"the run is {run['state']} and has no final loss"
        return
    expected = study.tokens // study.islands if run["arm"] == ALONE else study.tokens
    if abs(run["tokens_merged"] / expected - 1) > TOKEN_TOLERANCE:
        yield f"merged {run['tokens_merged']:,} tokens instead of {expected:,}"
    yield from run["audit"]


def table(results: Mapping[str, Result], study: Size) -> str:
    """Return the Markdown table of all arms."""
    fair = _comparable(results)
    rows = [
        [
            "Arm",
            "Loss (range)",
            "Gap to AdamW",
            "Gap to Muon",
            "Merged tokens",
            "Wide-area bytes",
            "Fewer bytes",
        ],
        ["---"] * 7,
    ]
    for name, one in results.items():
        note = "failed a check" if one.problems else f"1/{study.islands} of the tokens" * (name == ALONE)
        cells = [f"{name} ({note})" if note else name]
        if one.losses:
            sent = fmean(one.sent)
            cells += [
                f"{one.loss:.4f} ({min(one.losses):.4f} to {max(one.losses):.4f})",
                *(f"{_gap(one, fair[dp]):+.2%}" if {name, dp} <= fair.keys() else "" for dp in DATA_PARALLEL),
                " to ".join(f"{n:,}" for n in sorted({min(one.tokens), max(one.tokens)})),
                size(sent) if sent else "",
                f"{study.data_parallel_bytes / sent:,.0f}x" if sent else "",
            ]
        rows.append(cells + [""] * (7 - len(cells)))
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def targets(results: Mapping[str, Result], study: Size) -> Iterator[str]:
    """Yield a verdict for each target whose arms have passed the checks. Verdicts compare the means."""
    fair = _comparable(results)

    def within(name: str, baseline: str, limit: float) -> Iterator[str]:
        if {name, baseline} <= fair.keys():
            one, other = fair[name], fair[baseline]
            overlap = min(one.losses) <= max(other.losses) and min(other.losses) <= max(one.losses)
            text = f"{name} against {baseline}: {_gap(one, other):+.2%} (at most {limit:+.1%})"
            yield _verdict(_gap(one, other) <= limit, text + ", with overlapping ranges" * overlap)

    frugal = [n for n, one in fair.items() if 0 < FEWER_BYTES * fmean(one.sent) <= study.data_parallel_bytes]
    if frugal:
        best = min(frugal, key=lambda name: fair[name].loss)
        yield f"best arm with at least {FEWER_BYTES} times fewer bytes: {best}"
        yield from within(best, "dp_adamw", 0)
        yield from within(best, "dp_muon", 0.02)
    else:
        yield f"no checked arm sends {FEWER_BYTES} times fewer bytes than data parallel"
    yield from within("decoupled", "diloco", 0.005)
    yield from within("decoupled_paced", "diloco", 0.005)
    yield from within("decoupled_like_diloco", "diloco", 0.005)
    yield from within("sparseloco", "diloco", 0.01)
    if {"sparseloco", "diloco_fp4"} <= fair.keys():
        share = fmean(fair["sparseloco"].sent) / fmean(fair["diloco_fp4"].sent)
        yield _verdict(share <= 0.25, f"sparseloco sends {share:.1%} of diloco_fp4's bytes (at most 25%)")
    if {"diloco", "iso_c", "iso_c_fast"} <= fair.keys():
        exact, fast = (fair["diloco"].loss - fair[name].loss for name in ("iso_c", "iso_c_fast"))
        if exact > 0:
            yield _verdict(
                fast >= 0.8 * exact, f"iso_c_fast keeps {fast / exact:.0%} of iso_c's gain (at least 80%)"
            )
        else:
            yield "iso_c has no gain over diloco that iso_c_fast could keep"


def timing_notes(runs: Sequence[Row], study: Size) -> Iterator[str]:
    """Yield each decoupled run's timing, with a warning if its settings were tuned for a very different one."""
    for run in runs:
        if timing := run.get("timing"):
            text = (
                "{arm}, seed {seed}: participation {participation:.0%}, staleness {staleness:.2f}, "
                "delay {delay:.1f} steps (tuned at 100%, 0 and {tuned_delay})"
            ).format_map({**run, **timing})
            if far := ", ".join(deviations(timing, study.sync_every)):
                text = f"WARNING: {text}; far from the search in {far}, so give a --pace above a step's time"
            yield text


def _comparable(results: Mapping[str, Result]) -> dict[str, Result]:
    return {name: one for name, one in results.items() if not one.problems}


def _gap(one: Result, baseline: Result) -> float:
    return one.loss / baseline.loss - 1


def _verdict(met: bool, text: str) -> str:
    return f"{'met' if met else 'MISSED'}: {text}"
