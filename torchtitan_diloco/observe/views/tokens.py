"""What became of a run's tokens: how many of each island's were merged or lost, and their weight in recent merges."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from statistics import fmean
from typing import Any

from msgspec.structs import replace

from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.observe.summary.model import LOSS_WINDOW, RECENT, Merge, Run, Summary
from torchtitan_diloco.observe.token_counts import CAUSES, TokenCounts, total_counts
from torchtitan_diloco.observe.views.tables import Column, count
from torchtitan_diloco.outer.quorum import LEAST_WEIGHT_RATIO, low_weight_warning
from torchtitan_diloco.store.events import NO_DATA

LOST_SHARE = 0.01
"""An island that loses more of its tokens to one cause gets a warning."""
OVERWRITTEN_SHARE = 0.25
"""The same for overwritten steps, of which Streaming DiLoCo loses a few by design."""
RECENT_LOST_SHARE = 0.25
"""The same for the latest steps, which hardly move the share of a long run."""

COLUMNS = (
    Column("steps_trained", "steps made", count),
    Column("tokens_trained", "trained", count),
    Column("tokens_merged", "merged", count),
    Column("tokens_useful", "useful", count),
    Column("tokens_pending", "pending", count),
    Column("tokens_lost", "lost", count),
)


def accounts_of(run: Run) -> dict[int, TokenCounts]:
    """Return the counts of each island that has any, completed with what the other islands have seen since."""
    summaries = run.summaries()
    latest = max(summaries.values(), key=lambda one: one.last_slot, default=None)
    ended = latest is not None and latest.state == "done"
    found = {}
    for island, summary in summaries.items():
        if (counts := summary.account or _without_slots(summary)) is not None:
            merged = round(sum(_merged_since(island, counts, summaries)))
            counts = replace(counts, merged=counts.merged + min(merged, counts.pending), sent=[])
            if ended and counts.pending:
                cause = "no_data" if NO_DATA in summary.alerts else "run_ended"
                counts.lost = dict(Counter(counts.lost) + Counter({cause: counts.pending}))
            found[island] = counts
    return found


def run_account(run: Run, accounts: Mapping[int, TokenCounts]) -> TokenCounts | None:
    """Return the sum of the accounts, with the hub's count of the merged tokens if the hub is visible.

    The accounts lag behind the hub, and are estimates for islands that have lost their logs or have yet to follow a
    rollback. The sum stands if that cannot explain the difference: a branch that began before 0.9.0 does not record the
    tokens that it has inherited, and an island may have sent no report.
    """
    if not accounts:
        return None
    whole = total_counts(accounts.values())
    hub = run.current_hub_state()
    more = (hub.merged_tokens or 0) - hub.inherited_tokens - whole.merged if hub else 0
    lost = Counter(whole.lost)
    unconfirmed = sum(summary.unconfirmed_tokens for summary in run.summaries().values())
    # The end of the run turns pending tokens into lost ones, before the reports show which of them were merged.
    doubtful = {
        "purge": lost["purge"],
        "crash": min(lost["crash"], max(0, unconfirmed - lost["purge"])),  # a purge, as 0.9.0 has stored it
        "rollback": lost["rollback"],
        "run_ended": lost["run_ended"],
        "no_data": lost["no_data"],
    }
    unmerged = whole.pending + sum(doubtful.values())
    is_rounding = abs(more) <= len(accounts)
    has_lost_log = any(one.log_origin or one.unconfirmed_tokens for one in run.summaries().values())
    is_inherited = more > unmerged + _unreported(run)
    # After a purge the hub's count always applies, or the totals would jump whenever the difference is small.
    if hub is None or ((is_rounding or is_inherited) and not has_lost_log):
        return whole
    # The rest counts once it is reported as trained, but the last reports of a lost log may never have been sent.
    # A rest above all other work, reported or on the way, is rather what an earlier release's branch has inherited.
    rest = max(0, more - unmerged)
    never_reported = rest if has_lost_log and rest <= whole.trained + _unreported(run) else 0
    more = min(more, unmerged)
    if more < 0 and hub.rollbacks:
        lost["rollback"] -= more
    not_lost = max(0, more - whole.pending)
    for cause, tokens in doubtful.items():
        lost[cause] -= min(tokens, not_lost)
        not_lost = max(0, not_lost - tokens)
    merged = whole.merged + more + never_reported
    return replace(whole, trained=whole.trained + never_reported, merged=merged, lost=dict(+lost))


def _unreported(run: Run) -> float:
    """Return the most tokens that the islands may have trained while their next reports are on the way."""
    return sum(
        report.summary.step_tokens * report.delay_s / report.summary.step_s
        for report in run.islands.values()
        if report.summary.step_s
    )


def _without_slots(summary: Summary) -> TokenCounts | None:
    """Each step of a method without slots is in the model at once, and is lost only if it has to be repeated."""
    if method_traits(summary.method).has_slots or not summary.step_tokens:
        return None
    merged = summary.totals.tokens
    lost = summary.repeated_tokens
    return TokenCounts(
        (merged + lost) // summary.step_tokens, merged + lost, merged, {"crash": lost} if lost else {}
    )


def _merged_since(island: int, counts: TokenCounts, summaries: Mapping[int, Summary]) -> Iterator[float]:
    """Yield the tokens of the island's outstanding deltas that were merged, for example after it had stopped."""
    used = set()
    for fragment, number, tokens in sorted(counts.sent):
        seen = (one.contributions.get(island, {}).get(fragment, ()) for one in summaries.values())
        if slots := {slot for slots in seen for slot in slots if slot >= number and slot not in used}:
            used.add(min(slots))
            yield tokens


def token_fields(*accounts: TokenCounts | None) -> dict[str, Any]:
    """Return the fields of `status --json` for the sum of these accounts. Without any, all are None."""
    counts = total_counts(filter(None, accounts))
    fields = {
        "steps_trained": counts.steps,
        "tokens_trained": counts.trained,
        "tokens_merged": counts.merged,
        "tokens_useful": counts.useful,
        "tokens_pending": counts.pending,
        "tokens_lost": counts.total_lost,
        "tokens_lost_by_cause": counts.lost,
    }
    return fields if any(accounts) else dict.fromkeys(fields)


def token_lines(accounts: Mapping[int, TokenCounts], islands: Iterable[int] = ()) -> list[str]:
    """Describe each island's account, and their sum if there are several. ``islands`` are all those of the run."""
    lines = [f"island {island}: {counts.describe()}" for island, counts in accounts.items()]
    missing = ", ".join(map(str, sorted(set(islands) - accounts.keys())))
    if len(lines) > 1:
        lines.append(f"{'these' if missing else 'all'} islands: {total_counts(accounts.values()).describe()}")
    if lines and missing:
        lines.append(
            f"the tokens of island {missing} are not counted here; `status` with the hub's URL shows the totals of "
            "the whole run"
        )
    return lines


def large_losses(island: int, counts: TokenCounts, summary: Summary) -> Iterator[tuple[str, bool]]:
    """Yield a warning for each large loss, and whether its cause was at work in the last one or two ``LOSS_WINDOW``."""
    earlier = summary.earlier_accounts[0] if len(summary.earlier_accounts) > 1 else TokenCounts()
    has_recent_fault = any(summary.totals.step - fault.step <= LOSS_WINDOW for fault in summary.faults[-1:])
    if summary.account is None and not has_recent_fault:
        earlier = counts  # without slots, only a fault loses work
    for cause, tokens in counts.lost.items():
        if cause in ("rollback", "fork"):  # the operator has asked for it, or the `fork` alert reports it
            continue
        share = tokens / max(1, counts.trained)
        why = CAUSES.get(cause, cause)
        recent = (tokens - earlier.lost.get(cause, 0)) / max(1, counts.trained - earlier.trained)
        limit = OVERWRITTEN_SHARE if cause == "overwrite" else LOST_SHARE
        if share > limit:
            yield f"island {island} lost {share:.1%} of its trained tokens: {why}", recent > limit
        elif recent > RECENT_LOST_SHARE:
            steps = counts.steps - earlier.steps
            yield f"island {island} lost {recent:.1%} of the tokens of its last {steps:,} steps: {why}", True


class RecentMerges:
    """Each island's part in the last ``RECENT`` committed slots that any island has seen, by their recorded weights."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._traits = method_traits(run.method)
        # With gossip, each island sees a different merge in the same slot.
        slots: dict[int, dict[int, Merge]] = defaultdict(dict)
        for island, report in run.islands.items():
            for merge in report.summary.merges:
                slots[merge.slot][island] = merge
        self._slots = dict(sorted(slots.items())[-RECENT:])
        self.last_slot = max(self._slots, default=None)
        self._token_shares = [
            (merge, self._split_tokens(merge))
            for views in self._slots.values()
            for merge in list(views.values())[: None if self._traits.gossip else 1]
        ]

    def fields(self, island: int) -> dict[str, Any]:
        """Return the island's fields of `status --json`."""
        if self.last_slot is None:
            return dict.fromkeys(("merge_share", "merge_weight", "token_share", "staleness"))
        slots = [
            slot
            for slot, views in self._slots.items()
            if any(island in merge.participants for merge in views.values())
        ]
        latest = max(slots, default=self._run.islands[island].summary.contributed)
        return {
            "merge_share": len(slots) / len(self._slots),
            "merge_weight": self._weight(island),
            "token_share": self._token_share(island),
            "staleness": None if latest is None else max(0, self.last_slot - latest),
        }

    def warnings(self) -> Iterator[str]:
        """Yield a warning for each island whose work hardly counts."""
        batches = {i: report.summary.step_tokens for i, report in self._run.islands.items()}
        # Only this rule weighs a small batch below its tokens. Another cause is the discount of late deltas.
        by_batch = all(one.weighting in ("", "tokens") for one in self._run.summaries().values())
        for island, batch in batches.items():
            if tokens := self._token_share(island):
                # A site's folder lacks the batches of the other sites.
                is_smaller = by_batch and (
                    batch < LEAST_WEIGHT_RATIO * max(batches.values()) or not all(batches.values())
                )
                weight = self._weight(island)
                if warning := low_weight_warning(island, weight, tokens, has_smaller_batch=is_smaller):
                    yield f"in the last {len(self._slots)} merges, {warning}"

    def _weight(self, island: int) -> float:
        return fmean(
            fmean(_weight_in(merge, island) for merge in views.values()) for views in self._slots.values()
        )

    def _token_share(self, island: int) -> float | None:
        """Return the island's mean share of a merge's tokens, or None if no merge that included it shows that.

        Reports arrive at different times, so some merges lack the island's tokens. They are taken to have the same ratio
        of tokens to weight as the others.
        """
        own = [(merge, shares) for merge, shares in self._token_shares if island in merge.participants]
        if not own:
            return 0.0 if self._slots else None
        known = [(_weight_in(merge, island), shares[island]) for merge, shares in own if island in shares]
        if not (weight := sum(weight for weight, _ in known)):
            return None
        return min(1.0, self._weight(island) * sum(share for _, share in known) / weight)

    def _split_tokens(self, merge: Merge) -> dict[int, float]:
        """Return the participants' shares of a merge's tokens, as far as they are known."""
        if self._traits.per_step or len(merge.participants) == 1:  # `sync` requires equal batches
            return dict(zip(merge.participants, merge.weights, strict=False))
        seen = {i: one.summary.merge_tokens.get(merge.slot, (0, 0)) for i, one in self._run.islands.items()}
        known = {i: own for i, (_, own) in seen.items() if own and i in merge.participants}
        unknown = set(merge.participants) - known.keys()
        if self._traits.gossip:  # no event has the sum
            whole = 0 if unknown else sum(known.values())
        else:
            whole = max(tokens for tokens, _ in seen.values())
            if len(unknown) == 1:
                known[unknown.pop()] = whole - sum(known.values())
        return {i: tokens / whole for i, tokens in known.items() if 0 < tokens <= whole}


def _weight_in(merge: Merge, island: int) -> float:
    return dict(zip(merge.participants, merge.weights, strict=False)).get(island, 0.0)
