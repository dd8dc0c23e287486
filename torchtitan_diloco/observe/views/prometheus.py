"""A run's status in Prometheus' text format."""

from collections import Counter
from collections.abc import Iterator

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from torchtitan_diloco.observe.figures import CAUSES
from torchtitan_diloco.observe.summary.model import ACTIVE, STATES, Run
from torchtitan_diloco.observe.views.alerts import KINDS
from torchtitan_diloco.observe.views.status import run_status
from torchtitan_diloco.observe.views.verdict import VERDICTS

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
PREFIX = "diloco_island_"
METRICS = {
    "up": ("up", "Whether the island is running"),
    "step": ("step", "Latest logged step"),
    "loss": ("loss", "Latest training loss"),
    "held_out_loss": ("held_out_loss", "Latest held-out loss"),
    "delta_norm": ("delta_norm", "L2 norm of the latest deltas"),
    "rejected_deltas": ("rejected_deltas_total", "Deltas left out as outliers"),
    "milestone_step": ("milestone_step", "Step of the latest milestone"),
    "tokens": ("tokens", "Tokens trained"),
    "steps_trained": ("trained_steps", "Inner steps made, with repeated ones and without skipped ones"),
    "tokens_trained": ("trained_tokens", "Tokens of those steps"),
    "tokens_merged": ("merged_tokens", "Trained tokens that have reached the model"),
    "tokens_useful": ("useful_tokens", "Merged tokens, weighted by their staleness discount"),
    "tokens_pending": ("pending_tokens", "Trained tokens that can still reach the model"),
    "tokens_per_s": ("tokens_per_second", "Throughput in the latest logging interval"),
    "mfu": ("mfu_ratio", "Model FLOPs utilization"),
    "merge_share": ("merge_ratio", "Share of the recent merges that included the island"),
    "merge_weight": ("merge_weight_ratio", "Mean weight in the recent merges"),
    "token_share": ("merge_tokens_ratio", "Mean share of the tokens in the recent merges"),
    "staleness": ("staleness_slots", "Slots since the island's latest merged update"),
    "stall_share": ("stall_ratio", "Share of time blocked on exchanges"),
    "checkpoint_age_s": ("checkpoint_age_seconds", "Age of the latest checkpoint"),
    "walltime_left_s": ("walltime_left_seconds", "Time until the job ends"),
    "quiet_s": ("quiet_seconds", "Age of the latest event"),
    "bytes_sent": ("sent_bytes_total", "Payload sent"),
    "bytes_received": ("received_bytes_total", "Payload received, including heals"),
    "failed_slots": ("failed_slots_total", "Slots that failed or that the island missed"),
    "restarts": ("restarts_total", "Restarts"),
}
"""Field of the status -> name and help text."""
RUN_METRICS = {
    "budget_tokens": ("budget_tokens", "The token budget"),
    "budget_merged": ("merged_tokens", "Tokens merged towards the budget"),
    "time_left_s": ("time_left_seconds", "Time until the budget is spent, at the present throughput"),
}


class RunCollector(Collector):
    def __init__(self, run: Run) -> None:
        self._run = run

    def collect(self) -> Iterator[Metric]:
        labels = ["run", "island", "site"]
        status = run_status(self._run)
        for key, (name, text) in RUN_METRICS.items():
            if status[key] is not None:
                gauge = GaugeMetricFamily(f"diloco_run_{name}", text, labels=["run"])
                gauge.add_metric([self._run.name], status[key])
                yield gauge
        verdict = GaugeMetricFamily("diloco_run_state", "1 for the current verdict", labels=["run", "state"])
        for state in VERDICTS:
            verdict.add_metric([self._run.name, state], state == status["verdict"]["state"])
        yield verdict
        islands = [
            ([self._run.name, str(row["id"]), row["site"] or ""], row | {"up": row["state"] in ACTIVE})
            for row in status["islands"]
        ]
        for key, (name, text) in METRICS.items():
            kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
            family = kind(PREFIX + name, text, labels=labels)
            for values, row in islands:
                if row[key] is not None:
                    family.add_metric(values, row[key])
            yield family
        states = GaugeMetricFamily(f"{PREFIX}state", "1 for the current state", labels=[*labels, "state"])
        lost = GaugeMetricFamily(f"{PREFIX}lost_seconds", "Time lost, by cause", labels=[*labels, "cause"])
        tokens = GaugeMetricFamily(
            f"{PREFIX}lost_tokens", "Trained tokens lost, by cause", labels=[*labels, "cause"]
        )
        for values, row in islands:
            if (causes := row["tokens_lost_by_cause"]) is not None:
                for cause, amount in (dict.fromkeys(CAUSES, 0) | causes).items():
                    tokens.add_metric([*values, cause], amount)
            for state in STATES:
                states.add_metric([*values, state], state == row["state"])
            for cause, seconds in (row["lost_s"] or {}).items():
                lost.add_metric([*values, cause], seconds)
        yield from (states, lost, tokens)
        alerts = GaugeMetricFamily("diloco_run_alerts", "Active alerts", labels=["run", "kind", "island"])
        raised = Counter(
            (a["kind"], "" if a["island"] is None else str(a["island"])) for a in status["alerts"]
        )
        for which, count in ({(kind, ""): 0 for kind in KINDS} | raised).items():
            alerts.add_metric([self._run.name, *which], count)
        yield alerts


def metrics_of(run: Run) -> bytes:
    registry = CollectorRegistry()
    registry.register(RunCollector(run))
    return generate_latest(registry)
