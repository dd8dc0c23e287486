"""Print the planner's results."""

import math
from collections.abc import Iterator, Mapping, Sequence

from rich import box
from rich.console import Console
from rich.table import Table

from torchtitan_diloco.config.resolved import shown
from torchtitan_diloco.util.units import duration, size
from torchtitan_diloco.workflows.plan.estimate import Estimate
from torchtitan_diloco.workflows.plan.failures import Availability
from torchtitan_diloco.workflows.plan.length import Throughput
from torchtitan_diloco.workflows.plan.recommend import Recommendation
from torchtitan_diloco.workflows.plan.resources import Bytes
from torchtitan_diloco.workflows.plan.shares import Batch, Share, source_lines, stage_lines


def show_plan(plan: Estimate, advice: Recommendation, console: Console, storage: Sequence[str] = ()) -> None:
    causes = ", ".join(
        f"{cause} {duration(seconds)}" for cause, seconds in plan.exchange_s.items() if seconds
    )
    interval, merging = (
        duration(plan.interval_s),
        f"{duration(plan.merge_core_s)} on one core per sync interval",
    )
    if plan.sync_period_s > plan.interval_s:
        interval = (
            f"{duration(plan.sync_period_s)}, because exchanges cannot keep up with the configured {interval}"
        )
    if 0 < plan.merge_wall_s < 0.99 * plan.merge_core_s:
        merging += f", {duration(plan.merge_wall_s)} in parallel"
    summary = Table.grid(padding=(0, 2))
    for row in {
        "Model": f"{plan.parameters:,} parameters",
        "Utilization": f"{plan.utilization:.1%}",
        "Merged": _merged(plan),
        "Overwritten": _overwritten(plan),
        "Bottleneck": plan.bottleneck,
        "Sync interval": interval,
        "Delay": _delay(plan),
        "One exchange": causes and f"{duration(sum(plan.exchange_s.values()))}: {causes}",
        "Merge rule": plan.merge_core_s and merging,
        "Traffic": f"{size(plan.bytes_sent)} sent and {size(plan.bytes_received)} received per island and sync "
        f"interval, {size(plan.total_bytes)} in total",
        "Checkpoints": _saving(plan),
        "Run": f"{duration(plan.wall_s)}, {plan.node_hours:,.1f} node-hours",
        "Shortest job": _shortest_jobs(plan),
        "Token budget": plan.tokens and f"{plan.tokens:.3g} tokens merged in {plan.steps:,} steps",
        "Hub CPU": plan.hub_core_s
        and f"{duration(plan.hub_core_s)} per sync interval, which keeps {plan.hub_core_s / plan.interval_s:,.1f} cores busy",
        "Hub memory": _itemized(plan.hub_memory),
        "Hub disk": _itemized(plan.hub_disk),
    }.items():
        if row[1]:
            summary.add_row(row[0], str(row[1]))
    console.print(summary)
    console.print(_islands(plan, console.width))
    fullest = max(plan.islands, key=lambda island: sum(island.host_memory.values()))
    largest = max(plan.islands, key=lambda island: sum(island.disk.values()))
    sources = dict.fromkeys(island.step_source for island in plan.islands)
    settings = ", ".join(
        f"{key.removeprefix('semi_sync.')} = {value}" for key, value in advice.settings.items()
    )
    for line in (
        f"Step times: {'; '.join(sources)}",
        f"Host memory on the first node of island {fullest.id}: {_itemized(fullest.host_memory) or 'negligible'}",
        f"Disk of island {largest.id}: {_itemized(largest.disk) or 'negligible'}",
        *storage,
        *_gpu_lines(plan),
        *share_lines(plan.shares),
        *stage_lines(plan.stages),
        *source_lines(plan.sources),
        *(f"warning: {warning}" for warning in plan.warnings),
        f"\nRecommended: {settings}",
        f"  {advice.utilization:.1%} utilization, bottleneck: {advice.bottleneck}",
        *(f"  {line}" for line in _outcome_lines(advice)),
        f"  {' '.join(advice.flags) or 'These are the current settings.'}",
        *(f"  {line}" for line in _toml_lines(advice)),
        *(f"  {note}" for note in advice.notes),
        *(f"  {line}" for line in _batch_lines(advice.batches)),
    ):
        console.print(line, soft_wrap=True)


def show_goodput(rows: Mapping[str, Sequence[Availability]], chips: Sequence[int], console: Console) -> None:
    names = {"dp": "Data parallel", "elastic": "Elastic data parallel"}
    table = Table(
        "Chips", *(f"{count:,}" for count in chips), box=box.SIMPLE, title="Goodput / uptime in percent"
    )
    for name, cells in rows.items():
        table.add_row(
            names.get(name, f"{name} islands"), *(f"{c.goodput:.0f} / {c.uptime:.0f}" for c in cells)
        )
    console.print(table)


def share_lines(shares: Sequence[Share]) -> Iterator[str]:
    for each in shares:
        yield (
            f"Island {each.island}: {each.batch_tokens:,} tokens per step on {each.ranks} rank{'s' * (each.ranks > 1)}, "
            f"{each.tokens:.0%} of all tokens, {each.weight:.0%} of the merge weight"
        )


def _merged(figures: Throughput) -> str:
    return f"{figures.merged_tokens_per_s:,.0f} tokens/s, {figures.merged_share:.1%} of what the islands could train"


def _delay(figures: Throughput) -> str:
    if figures.delay_s is None:
        return ""
    return f"{duration(figures.delay_s)} from send to apply, {figures.delay_share:.0%} of the sync interval"


def _overwritten(plan: Estimate) -> str:
    if not plan.overwritten_share:
        return ""
    steps = f"{max(island.overwritten_steps for island in plan.islands):.3g}"
    return (
        f"an island loses {steps} step{'s' * (steps != '1')} per sync interval to the results; that is "
        f"{plan.overwritten_share:.1%} of all trained tokens"
    )


def _outcome_lines(advice: Recommendation) -> Iterator[str]:
    yield f"Merged: {_merged(advice)}"
    if advice.overwritten_share:
        yield f"Overwritten: the islands lose {advice.overwritten_share:.1%} of their steps to the results"
    elif advice.delay_s is not None:
        yield "Overwritten: none; an island loses no steps to the results"
    if delay := _delay(advice):
        yield f"Delay: {delay}"


def _toml_lines(advice: Recommendation) -> Iterator[str]:
    """Yield the recommended changes as TOML tables."""
    tables: dict[str, list[str]] = {}
    for key, value in advice.changes.items():
        table, _, name = key.rpartition(".")
        tables.setdefault(table, []).append(f"{name} = {shown(value)}")
    if tables:
        yield "Or, in these tables of the file:"
    for table, lines in sorted(tables.items()):
        yield from (f"  {line}" for line in (f"[{table}]", *lines))


def _saving(plan: Estimate) -> str:
    """Describe the saves of the island that needs the fastest disk."""
    saving = [island for island in plan.islands if island.save_period_s]
    if not saving:
        return ""
    island = max(saving, key=lambda each: each.checkpoint_bytes / each.save_period_s)
    return (
        f"island {island.id} saves {size(island.checkpoint_bytes)} every {duration(island.save_period_s)}, which needs "
        f"{size(island.checkpoint_bytes / island.save_period_s)}/s; at {size(plan.save_rate)}/s (--save-rate), saving "
        f"takes {plan.saving_loss:.1%} of the time"
    )


def _batch_lines(batches: Sequence[Batch]) -> Iterator[str]:
    for each in batches:
        if not each.is_current:
            every = f" and semi_sync.sync_every = {each.sync_every}" if each.sync_every else ""
            yield (
                f"In the [[islands]] table of island {each.island}, set training.global_batch_size = "
                f"{each.global_batch_size}{every}. It then accumulates {each.accumulation} gradients of "
                f"{each.local_batch_size} sequence{'s' * (each.local_batch_size > 1)} per rank."
            )
            if each.assumed_ranks:
                yield (
                    f"warning: that batch is for {each.assumed_ranks} ranks, which `plan` has assumed; set `ranks` in "
                    "every [[islands]] table and plan again. A local run has 1 by default."
                )
    if batches and all(each.is_current for each in batches):
        yield "Keep the islands' batch sizes."


def _gpu_lines(plan: Estimate) -> Iterator[str]:
    """Yield one line for each distinct estimate, with a verdict for each of its islands."""
    verdicts: dict[str, list[str]] = {}
    for island in plan.islands:
        fits = {True: "fits", False: "does not fit", None: "may not fit"}[island.fits_gpu]
        limit = size(island.gpu_capacity) if island.gpu_capacity else "a GPU of unknown size"
        if island.gpu_memory:
            verdicts.setdefault(_itemized(island.gpu_memory), []).append(f"island {island.id} {fits} {limit}")
    for items, islands in verdicts.items():
        yield f"GPU memory: {items}; {', '.join(islands)}"


def _shortest_jobs(plan: Estimate) -> str:
    """Describe the values for ``slurm.time_min``, which takes minutes."""
    minutes = [math.ceil(island.shortest_job_s / 60) for island in plan.islands]
    if len(set(minutes)) == 1:
        return f"{minutes[0]} minutes"
    return f"{', '.join(map(str, minutes))} minutes, by island"


def _islands(plan: Estimate, width: int) -> Table:
    padding = 0 if width < 100 else 1  # with padding, the cells of a large run would fold at 80 columns
    table = Table(box=box.SIMPLE, padding=(0, padding), pad_edge=False, collapse_padding=True)
    for heading in ("Island", "GPUs", "Step", "Busy", "Tokens", "Node-hours", "Rejoin", "Host RAM", "Disk"):
        table.add_column(heading, overflow="fold")
    for island in plan.islands:
        table.add_row(
            f"{island.id} {island.site}",
            f"{island.nodes} x {island.ranks}",
            duration(island.step_s),
            f"{island.utilization:.1%}",
            f"{island.tokens:.3g}",
            f"{island.node_hours:,.1f}",
            duration(island.rejoin_s),
            size(sum(island.host_memory.values())),
            size(sum(island.disk.values())),
        )
    return table


def _itemized(items: Bytes) -> str:
    parts = ", ".join(f"{name} {size(nbytes)}" for name, nbytes in items.items())
    return parts and f"{size(sum(items.values()))} ({parts})"
