"""Measure the hub's host, and compare it with the work that `plan` expects of the run."""

import os
import shutil
from dataclasses import replace
from pathlib import Path

import psutil

from torchtitan_diloco.config.folders import hub_folder
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import Finding, UserError, os_reason
from torchtitan_diloco.outer.merge.cost import merge_s
from torchtitan_diloco.store.folder import HubPaths
from torchtitan_diloco.util.files import nearest_there
from torchtitan_diloco.util.units import duration, size
from torchtitan_diloco.workflows.check.preflight.rows import Outcome, Row
from torchtitan_diloco.workflows.plan import resources
from torchtitan_diloco.workflows.plan.links import merge_rules
from torchtitan_diloco.workflows.plan.merging import hub_load, merge_cost
from torchtitan_diloco.workflows.plan.scenario import LEAST_STEP_S, Scenario

MATRIX, MATRICES = (1024, 2048), 16
"""The sample of a fragment. It is larger than a CPU's cache."""
RULE_S = 2.0
"""Expected time of one merge under a slow rule, to which its sample is shortened."""
SAMPLE_ISLANDS = 8
"""Most islands in the sample. The time of more is extrapolated."""
TIGHT = 0.7
"""Share of a sync interval from which the hub has little room for joiners and saves."""


def hub_host_rows(scenario: Scenario, is_run_known: bool) -> list[Row]:
    """Take the measurements, one after the other. Raises UserError for invalid merge settings."""
    from torchtitan_diloco.hub import speed

    config, parameters, cores = scenario.config, scenario.parameters, scenario.merge_threads
    interval_s = (min if config.semi_sync.traits.hub_clock else max)(scenario.compute_times)
    load, host, folder = (
        hub_load(scenario, interval_s),
        os.uname().nodename,
        nearest_there(hub_folder(config)),
    )
    threads = speed.merge_threads()
    merge_cpu_s, merge_wall_s = _merge_times(replace(scenario, merge_threads=threads))
    rows = [
        _row("merge", host, f"{1e9 * merge_wall_s / parameters:.1f} ns per parameter on {threads} thread(s)")
    ]
    try:
        byte_s = speed.time_transfers(is_encrypted=bool(config.hub.cert))
    except OSError as error:
        remedy = "allow TCP connections to 127.0.0.1 on this host, and check that TMPDIR is writable"
        return [*rows, _row("transfers", host, os_reason(error), "fail", remedy)]
    rows += [
        _row(
            "transfers",
            host,
            f"{size(1 / byte_s)}/s per core, {'with' if config.hub.cert else 'without'} TLS",
        ),
        *_certificate(config),
    ]
    try:
        written = speed.time_writes(folder, min(speed.WRITE_BYTES, shutil.disk_usage(folder).free // 4 + 1))
    except OSError as error:
        remedy = "set hub.dir to a folder that you can write"
        return [*rows, _row("writes", str(folder), os_reason(error), "fail", remedy)]
    rows.append(_row("writes", str(folder), f"{size(1 / written.wall_s)}/s"))
    if not is_run_known:
        seen = (
            "unknown, as the file does not describe the run; the figures above are for the default settings"
        )
        return [*rows, _row("hub keeps up", host, seen, "warn", "name the islands' file with --run FILE")]
    step_s, source = min((island.pace.step_s, island.source) for island in scenario.islands)
    if step_s < LEAST_STEP_S and source != "--step-s":
        seen = f"unknown, as the estimate of {duration(step_s)} per step is not credible for so small a model"
        unknown = _row("hub keeps up", host, seen, "warn", "give the measured time with --step-s SECONDS")
        return [*rows, unknown, *_capacity(scenario, host, folder)]
    rows.append(_row("step time", host, f"{duration(step_s)} on the fastest island ({source})"))
    others_s = load.other_s(byte_s, written.cpu_s)
    cpu_remedy = (
        "use a host with more or faster cores, a smaller semi_sync.codec.wire or a cheaper merge rule"
    )
    disk_remedy = (
        f"move hub.dir to a faster disk, or raise hub.save_interval_s (now {config.hub.save_interval_s:g}) "
        "and hub.result_log_size in the hub's file"
    )
    return [
        *rows,
        _keeps_up("CPU", host, max(merge_wall_s, (merge_cpu_s + others_s) / cores), interval_s, cpu_remedy),
        _keeps_up("disk", str(folder), (load.logged + load.saved) * written.wall_s, interval_s, disk_remedy),
        _row(
            "link",
            host,
            f"not measured; it must carry {8e-6 * load.transferred / interval_s:,.0f} Mbit/s in and out together",
        ),
        *_capacity(scenario, host, folder),
    ]


def _merge_times(scenario: Scenario) -> tuple[float, float]:
    """Return the CPU time and the wall time of a sync interval's merges.

    The mean is timed per parameter. Other rules depend on the tensors' shapes, so the slowest one calibrates `plan`'s model.
    """
    from torchtitan_diloco.hub import speed

    islands = min(SAMPLE_ISLANDS, len(scenario.islands))
    sync = scenario.changed({"semi_sync.num_islands": islands}).config.semi_sync
    modelled = lambda rule: merge_s(rule, MATRIX, islands, sync.merge.iso_c_block)
    rule, rules = max(sorted(merge_rules(sync)), key=modelled), merge_cost(scenario)
    values = scenario.parameters * len(scenario.islands) / islands
    try:
        mean = speed.time_merge(sync, "mean", MATRIX, MATRICES)
        if not rules.core_s:
            return mean.cpu_s * values, mean.wall_s * values
        timed = speed.time_merge(sync, rule, MATRIX, max(1, min(MATRICES, int(RULE_S / modelled(rule)))))
    except ValueError as error:
        raise UserError(str(error)) from None
    factor = max(0.0, timed.cpu_s - mean.cpu_s) * MATRIX[0] * MATRIX[1] / modelled(rule)
    return mean.cpu_s * values + factor * rules.core_s, mean.wall_s * values + factor * rules.wall_s


def _keeps_up(what: str, place: str, busy_s: float, interval_s: float, remedy: str) -> Row:
    share = busy_s / interval_s
    seen = f"busy for {duration(busy_s)} of each sync interval's {duration(interval_s)} ({share:.0%})"
    outcome: Outcome = "fail" if share >= 1 else "warn" if share >= TIGHT else "ok"
    return _row(f"{what} keeps up", place, seen, outcome, f"{remedy}; or raise semi_sync.sync_every")


def _certificate(config: RunConfig) -> list[Row]:
    """Warn if the hub could not start with its certificate. The transfers are timed with a temporary one."""
    from torchtitan_diloco.net.http.tls import check_certificate

    try:
        check_certificate(config.hub.cert, config.hub.key)
    except UserError as error:
        finding = Finding.of(error)
        return [_row("certificate", config.hub.cert, finding.message, "warn", finding.remedy)]
    return []


def _capacity(scenario: Scenario, host: str, folder: Path) -> list[Row]:
    """Check memory and disk space, unless workers on other hosts hold the state."""
    config, parameters = scenario.config, scenario.parameters
    if config.hub.worker_urls:
        return []
    memory = sum(resources.hub_memory(config, parameters).values()) + merge_cost(scenario).nbytes
    total = psutil.virtual_memory().total
    disk, free = sum(resources.hub_disk(config, parameters).values()), shutil.disk_usage(folder).free
    is_begun = HubPaths(hub_folder(config)).state.exists()  # it then uses a part of the space already
    return [
        _row(
            "memory", host, f"needs {size(memory)} of {size(total)}", "ok" if memory <= total else "fail",
            "use a host with more memory, or spread the hub with hub.worker_urls",
        ),
        _row(
            "disk space", str(folder), f"needs up to {size(disk)}; {size(free)} free",
            "ok" if disk <= free else "warn" if is_begun else "fail",
            "move hub.dir to a larger disk, or lower milestones.keep",
        ),
    ]  # fmt: skip


def _row(name: str, place: str, seen: str, outcome: Outcome = "ok", remedy: str = "") -> Row:
    return Row(name, "here", place, outcome, seen, "" if outcome == "ok" else remedy)
