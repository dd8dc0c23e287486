"""The latest held-out losses, by island and by source."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from statistics import fmean

from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.observe.summary.model import Run
from torchtitan_diloco.observe.views.states import current, is_finished
from torchtitan_diloco.observe.views.tables import Column, Row, Table, count, loss, printable

_LOSS = Column("held_out_loss", "held-out loss", loss)


def island_table(status: Row) -> Table:
    """Return the latest validation of each island, with a column for each source."""
    islands = [row for row in status["islands"] if row.get("held_out_step") is not None]
    names = dict.fromkeys(name for row in islands for name in row["held_out_sources"])
    return Table(
        "Held-out loss",
        [
            Column("id", "island", count),
            Column("held_out_step", "validated at", count),
            _LOSS,
            *(Column(f"source {name}", printable(name), loss) for name in names),
        ],
        [row | {f"source {name}": row["held_out_sources"].get(name) for name in names} for row in islands],
    )


def source_table(runs: Sequence[Run]) -> Table:
    """Return each run's latest loss on each source: the mean over the islands that validated it at the latest step."""
    rows = []
    for run in runs:
        found: dict[str, dict[int, list[float | None]]] = defaultdict(lambda: defaultdict(list))
        for summary in run.summaries().values():
            if last := summary.held_out.last():
                for name, value in summary.held_out_sources.items():
                    found[name][last.step].append(value)
        for name, by_step in found.items():
            step, values = max(by_step.items())
            finite = [value for value in values if value is not None]
            mean = fmean(finite) if finite == values else None
            rows.append({"run": run.name, "source": name, "step": step, "held_out_loss": mean})
    columns = [Column("run", "run"), Column("source", "source"), Column("step", "step", count), _LOSS]
    return Table("Held-out loss by source", columns, rows)


def lacks_final_validation(run: Run) -> bool:
    """Whether a finished run has held-out losses, but none of a model that it ended with."""
    if not is_finished(run) or not any(one.held_out.last() for one in run.summaries().values()):
        return False
    validated = [one.is_validated() for one in current(run).values()]
    return not (all(validated) if method_traits(run.method).standalone else any(validated))


def different_samples(run: Run) -> Iterator[str]:
    """Yield a warning if the islands' latest validations scored different sequences."""
    samples = {island: one.validated_on for island, one in run.summaries().items() if one.validated_on}
    if len(set(samples.values())) > 1:
        listed = ", ".join(f"island {island}: {tokens:,} tokens" for island, (tokens, _) in samples.items())
        yield (
            f"the islands validated on different samples ({listed}), so their held-out losses are not comparable; "
            "give them the same data and validation.sequences"
        )
