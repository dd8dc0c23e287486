"""How a run's tokens are divided among its islands and among its sources.

An island's share of the merge weight depends on its batch, and a source's share decides how often the run reads it.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.config.schema.ranges import PERCENTILES
from torchtitan_diloco.config.schema.run import DataSource, RunConfig
from torchtitan_diloco.config.schema.semi_sync import merge_weight
from torchtitan_diloco.config.stages import source_names, stage_names, written_plan
from torchtitan_diloco.data.reading.file_mixture import file_mixture, read_by_origin
from torchtitan_diloco.data.reading.source_weights import (
    are_weights_known,
    stored_sequences,
    training_sequences,
)
from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.outer.history.mixing import PlannedMixture
from torchtitan_diloco.outer.history.stages import Mixture, mean_share, mixtures
from torchtitan_diloco.outer.history.weights import describe_weights, is_share
from torchtitan_diloco.outer.quorum import low_weight_warning, weights
from torchtitan_diloco.outer.samples.assignment import expand
from torchtitan_diloco.slurm.job import Job
from torchtitan_diloco.slurm.sites.profiles import load_site
from torchtitan_diloco.workflows.plan.links import parse_link
from torchtitan_diloco.workflows.plan.scenario import (
    DEFAULT_SITE,
    Island,
    Scenario,
    build_scenario,
    has_stated_size,
    sequences_per_pass,
    tokens_per_step,
)
from torchtitan_diloco.workflows.plan.timing import predict

LEAST_STEPS = 5
"""Steps that accumulation must leave in an island's sync interval. Fewer have not been measured."""

MOST_EPOCHS = 4
"""Repeated data is nearly as good as new data up to here (Muennighoff et al. 2023, arXiv:2305.16264)."""
_NAMED = 5  # sources in the warning


@dataclass(frozen=True, slots=True)
class Share:
    """An island's part in a merge of all islands. ``tokens`` and ``weight`` are shares from 0 to 1."""

    island: int
    ranks: int
    batch_tokens: int
    tokens: float
    weight: float


@dataclass(frozen=True, slots=True)
class Batch:
    """The recommended batch of an island, in sequences. ``sync_every`` is None if the island keeps its interval."""

    island: int
    local_batch_size: int
    accumulation: int
    global_batch_size: int
    sync_every: int | None
    is_current: bool
    assumed_ranks: int | None = None
    """The island's ranks, if the run's file does not determine them."""


def _steps(scenario: Scenario, island: Island) -> int:
    """Return an island's steps per sync interval, whose length the fastest island may set."""
    if not scenario.config.semi_sync.follows_fastest:
        return island.sync_every
    timing = predict(scenario)
    busy = timing.utilizations[scenario.islands.index(island)]
    return max(1, round(timing.interval_s * busy / island.pace.step_s))


def shares(scenario: Scenario) -> list[Share]:
    """Return the islands' shares; none unless the method merges the deltas of several."""
    sync, islands = scenario.config.semi_sync, scenario.islands
    if len(islands) < 2 or not sync.traits.outer_loop:
        return []
    counts = [(steps := _steps(scenario, island), steps * island.pace.tokens) for island in islands]
    total = sum(tokens for _, tokens in counts)
    found = weights(counts, merge_weight(sync.merge, sync.outer))
    return [
        Share(i, each.job.nodes * each.job.ranks, each.pace.tokens, counts[i][1] / total, found[i])
        for i, each in enumerate(islands)
    ]


def estimated_shares(config: RunConfig, file: Path | None) -> list[Share]:
    """Return ``shares`` for the step times that `plan` assumes, or for equal ones if a site's speed is unknown."""
    for step_s in ((), (1.0,)) if config.islands else ():
        with suppress(UserError):  # a site's profile or speed is unknown
            return shares(build_scenario(config, [parse_link("1Gbit")], near=file, step_s=step_s))
    return []


def share_warnings(found: Sequence[Share]) -> Iterator[str]:
    for each in found:
        is_smaller = any(other.batch_tokens > each.batch_tokens for other in found)
        if warning := low_weight_warning(each.island, each.weight, each.tokens, has_smaller_batch=is_smaller):
            yield warning


def recommend_batches(scenario: Scenario) -> list[Batch]:
    """Bring each island's batch close to the largest by gradient accumulation, which needs no more GPU memory."""
    sync, batches = scenario.config.semi_sync, []
    largest = max(island.pace.tokens for island in scenario.islands)
    least = LEAST_STEPS if sync.follows_fastest else max(LEAST_STEPS, sync.fragment_count, sync.overlap + 1)
    for number, island in enumerate(scenario.islands if shares(scenario) else ()):
        training, per_pass = island.config.training, sequences_per_pass(island.job)
        now = max(1, round(island.pace.tokens / (per_pass * training.seq_len)))
        passes = _steps(scenario, island) * now
        wanted = max(now, min(round(now * largest / island.pace.tokens), passes // least))
        every = None if wanted == now or sync.follows_fastest else round(passes / wanted)
        assumed = None if has_stated_size(island.job) else island.job.nodes * island.job.ranks
        sizes = training.local_batch_size, wanted, wanted * per_pass
        batches.append(Batch(number, *sizes, every, wanted == now, assumed))
    return batches


def planned_mixtures(config: RunConfig, adopted: PlannedMixture | None = None) -> list[Mixture]:
    """Return the mixture with which an island's run begins, and that of each stage.

    Args:
        adopted: The plan of a run that has begun, which replaces that of its file.
    """
    phases = (adopted or file_mixture(config)).phases
    weights = {phase.begin: phase.weights for phase in phases}
    return mixtures(written_plan(config), weights, config.training.tokens or 0)


def source_shares(config: RunConfig, adopted: PlannedMixture | None = None) -> list[float]:
    """Return each source's share of an island's tokens over the whole run. See `planned_mixtures`."""
    parts = planned_mixtures(config, adopted)
    return [mean_share(parts, name) for name in stage_names(config.data.sources)]


def stage_lines(parts: Sequence[Mixture]) -> Iterator[str]:
    for number, part in enumerate(parts if len(parts) > 1 else (), 1):
        shares = describe_weights({name: share for name, share in part.shares.items() if share})
        batch = f"; {part.batch_scale} times the batch" if part.batch_scale > 1 else ""
        yield f"Stage {number}: {part.end - part.begin:,} tokens from {part.begin:,} on; {shares}{batch}"


@dataclass(frozen=True, slots=True)
class SourceUse:
    """A run's use of one source.

    Attributes:
        share: Of all tokens that the islands read; None if the weights follow sizes that are not known here.
        tokens: The size of the part that is trained on; None if the corpus is not on this machine.
        epochs: Those of its most often read shards; None without ``share`` or ``tokens``.
        origin_epochs: Those that the origin of a cooldown has read, which ``epochs`` leaves out; 0 if unknown.
        written_share: The source's weight in the file if that is a share, such as "30%".
    """

    path: str
    share: float | None
    tokens: int | None
    epochs: float | None
    origin_epochs: float = 0.0
    written_share: str = ""


@dataclass(slots=True)
class _Corpus:
    """One corpus, which islands may keep under different paths.

    ``reads`` has the tokens that each island reads from it, and the shards that the island has.
    """

    path: str
    tokens: int | None
    reads: list[tuple[float, Sequence[int]]] = field(default_factory=list)
    read_by_origin: float = 0.0
    written_share: str = ""
    has_fixed_share: bool = True


def source_uses(
    config: RunConfig, island_tokens: Mapping[int, float], adopted: PlannedMixture | None = None
) -> list[SourceUse]:
    """Return the use of each source, if the islands read these numbers of tokens. See `planned_mixtures`."""
    views = [
        (view, tokens) for i, tokens in island_tokens.items() if (view := for_island(config, i)).data.sources
    ]
    if not views:
        return []
    paths = {path for view, _ in views for path in view.data.paths}
    sequences = {path: stored_sequences(path, config.training.seq_len) for path in paths}
    are_all_known = True
    corpora: dict[str, list[_Corpus]] = defaultdict(list)
    first = source_names(views[0][0].data.sources)
    earlier = read_by_origin(views[0][0]) if config.training.cooldown_tokens else {}
    for view, tokens in views:
        sources = view.data.sources
        names = source_names(sources)
        if config.data.shared and len(names) == len(first) and set(names) != set(first):
            names = first  # the same corpora under other names
        are_all_known &= are_weights_known(view.data, [sequences[each.path] for each in sources])
        mixture = source_shares(view, adopted if view.data.paths == config.data.paths else None)
        in_stages = stage_names(sources)
        for number, source in enumerate(sources):
            corpus = _find(corpora[names[number]], source.path, training_tokens(sequences[source.path], view))
            corpus.reads.append((mixture[number] * tokens, _shards(source, view.data.shards)))
            corpus.read_by_origin = corpus.read_by_origin or earlier.get(in_stages[number], 0.0)
            corpus.written_share = str(source.weight) if is_share(source.weight) else ""
            corpus.has_fixed_share &= not adopted and _has_fixed_share(source, in_stages[number], view)
    found = [each for namesakes in corpora.values() for each in namesakes]
    total = sum(tokens for _, tokens in views) or 1
    uses = []
    for each in found:
        is_known = are_all_known or each.has_fixed_share
        share = sum(read for read, _ in each.reads) / total if is_known else None
        epochs = _epochs(each, config) if is_known else None
        origin_epochs = each.read_by_origin / each.tokens if each.tokens else 0.0
        uses.append(SourceUse(each.path, share, each.tokens, epochs, origin_epochs, each.written_share))
    return uses


def _has_fixed_share(source: DataSource, name: str, config: RunConfig) -> bool:
    """Return whether the file gives a source a share in all stages, which no cap can change."""
    staged = (stage.weights[name] for stage in config.stages if stage.weights and name in stage.weights)
    return not config.data.max_epochs and all(map(is_share, [source.weight, *staged]))


def _shards(source: DataSource, count: int) -> Sequence[int]:
    """Return the shards that an island may read. A share counts as the same part of them."""
    if source.share:
        chosen = set(expand(source.share))
        return [shard for shard in range(count) if shard * PERCENTILES // count in chosen] or [0]
    return expand(source.present) or range(count)


def _find(namesakes: list[_Corpus], path: str, tokens: int | None) -> _Corpus:
    """Corpora of one name count as one, unless their sizes are known to differ."""
    for corpus in namesakes:
        if None in (tokens, corpus.tokens) or tokens == corpus.tokens:
            corpus.tokens = corpus.tokens or tokens
            return corpus
    namesakes.append(_Corpus(path, tokens))
    return namesakes[-1]


def _epochs(corpus: _Corpus, config: RunConfig) -> float | None:
    """Return the epochs of the most often read shards, whether one island reads them or all take turns."""
    if not corpus.tokens:
        return None
    reads = [(read, shards) for read, shards in corpus.reads if read]
    parts = config.semi_sync.num_islands if _has_permanent_shards(config) else 1
    per_shard = max((read * parts / len(shards) for read, shards in reads), default=0.0)
    if reads and not config.semi_sync.traits.standalone:
        held = {shard for _, shards in reads for shard in shards}
        per_shard = max(per_shard, sum(read for read, _ in reads) / len(held))
    return per_shard * config.data.shards / corpus.tokens


def _has_permanent_shards(config: RunConfig) -> bool:
    """Return whether each island keeps one in ``num_islands`` shards, even of a source that no other island reads."""
    sync = config.semi_sync
    if config.data.assignment == "elastic" or not sync.traits.outer_loop:
        return False
    return sync.fragment_count > 1 or sync.overlap > 0 or sync.traits.hub_clock or sync.traits.gossip


def training_tokens(sequences: int, config: RunConfig) -> int | None:
    """Return the tokens that are not held out of a corpus with these `stored_sequences`; None if it has none."""
    return training_sequences(sequences, config.data.held_out) * config.training.seq_len or None


def estimated_island_tokens(config: RunConfig, file: Path | None) -> dict[int, float]:
    """Return the tokens that each island reads from its sources, from the run's file alone.

    An island counts as one rank if the file states neither its size nor its global batch.
    """
    if not (config.data.sources or any("data.sources" in table.settings for table in config.islands)):
        return {}
    sync, training = config.semi_sync, config.training
    ids = config.island_ids
    views = {i: for_island(config, i) for i in ids}
    at_full_length = {
        i: training.steps * _batch_tokens(view, file) * view.island_sync_every / sync.sync_every
        for i, view in views.items()
    }
    budget = training.cooldown_tokens or training.tokens
    if budget and sync.traits.standalone:
        return dict.fromkeys(ids, budget)
    parts = {i: tokens / (sum(at_full_length.values()) or 1) for i, tokens in at_full_length.items()}
    if sync.traits.hub_clock:  # islands step at their own speeds, and the fastest one counts the run's steps
        by_speed = {each.island: each.tokens for each in estimated_shares(config, file)}
        parts = by_speed if by_speed.keys() == parts.keys() else parts
    total = budget or min((at_full_length[i] / parts[i] for i in ids if parts[i]), default=0)
    return {i: part * total for i, part in parts.items()}


def _batch_tokens(view: RunConfig, file: Path | None) -> int:
    site = view.site_of(view.island.id)
    for name in (site or DEFAULT_SITE, DEFAULT_SITE):
        with suppress(UserError):  # the site's profile may be elsewhere
            job = Job.of_island(view, load_site(name, file))
            if has_stated_size(job) or view.training.global_batch_size > 0:
                return tokens_per_step(job)
    return view.training.local_batch_size * view.training.seq_len


def source_lines(uses: Sequence[SourceUse]) -> Iterator[str]:
    for each in uses:
        if each.share is None and each.written_share:
            yield (
                f"Source {each.path}: {each.written_share} by its weight, before data.max_epochs and stages, whose "
                "effect needs sizes that are not known here"
            )
            continue
        if each.share is None:
            yield f"Source {each.path}: its share follows the sizes of the sources, which are not all known here"
            continue
        size = (
            "its size is not known here"
            if each.epochs is None
            else f"{_count(each.epochs)} epochs of its {each.tokens:,} tokens"
        )
        if each.epochs is not None and each.origin_epochs:
            size += f", {_count(each.epochs + each.origin_epochs)} with those of the origin"
        yield f"Source {each.path}: {100 * each.share:.3g}% of all tokens, {size}"


def epoch_warnings(uses: Sequence[SourceUse]) -> Iterator[Finding]:
    """Yield one warning for the sources that are repeated more than ``MOST_EPOCHS`` times."""
    repeated = sorted(((each.epochs or 0, each.path) for each in uses), reverse=True)
    named = [f"{path} for {_count(epochs)} epochs" for epochs, path in repeated if epochs > MOST_EPOCHS]
    if not named:
        return
    more = f" and {len(named) - _NAMED} more sources" if len(named) > _NAMED else ""
    remedy = "shorten the run or add data"
    if any(each.share and (each.epochs or 0) <= MOST_EPOCHS for each in uses):
        remedy = "lower the weight, or remove all weights to weigh the sources by their tokens, or set data.max_epochs"
    yield Finding(
        f"data.sources: the run repeats {', '.join(named[:_NAMED])}{more}, and data loses its value after about "
        f"{MOST_EPOCHS}",
        remedy,
    )


def _count(epochs: float) -> str:
    return f"{epochs:,.0f}" if epochs >= 100 else f"{epochs:.3g}"
