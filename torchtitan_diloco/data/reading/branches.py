"""What a branch takes over from the data of its run, and the warnings that commands print before it starts.

The branch's sources, sequence length and sample order may all differ from the run's.
"""

import os
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from itertools import accumulate, chain, pairwise
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.branches import (
    SWITCH,
    BranchSettings,
    Inheritance,
    inheritance,
    source_settings,
)
from torchtitan_diloco.config.parsing.reader import island_configs
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.stages import stage_names, written_plan
from torchtitan_diloco.data.divided.index import SHARDS, is_divided, load_division, typical_part
from torchtitan_diloco.data.manifest import load_manifest
from torchtitan_diloco.data.reading.held_out import run_name, split
from torchtitan_diloco.data.reading.origin_order import OriginOrder
from torchtitan_diloco.data.reading.samples import (
    Identities,
    StandIn,
    is_verified,
    origin_settings,
    recorded_placement,
    reopen,
    saved_settings,
    spare_sources,
)
from torchtitan_diloco.data.reading.source_weights import estimated_weights, training_sequences
from torchtitan_diloco.data.reading.streams import NAME_LENGTH, shard_size
from torchtitan_diloco.data.tokens.listing import is_present, is_token_source
from torchtitan_diloco.data.tokens.source import TokenSource
from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.outer.description import leases_of
from torchtitan_diloco.outer.history.amendments import WEIGHTS
from torchtitan_diloco.outer.samples.assignment import split as split_shards
from torchtitan_diloco.outer.samples.assignment import stream
from torchtitan_diloco.outer.samples.leases import Leases
from torchtitan_diloco.store.branch_point import SETTING, BranchPoint, Sources, former_names
from torchtitan_diloco.store.folder import StepPaths
from torchtitan_diloco.store.model_record import CORPORA, LONGEST_SEQUENCE


@dataclass(frozen=True, slots=True)
class SampleOrder:
    """The settings that give stream positions their meaning.

    Attributes:
        sources: Name -> ``path``, ``samples`` and ``text`` (see `text_identity`), and the ``shards`` of a divided
            corpus. Empty if they were not recorded. See `source_entry` for ``unread_first``.
    """

    seed: int
    shards: int
    sources: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)


def source_entry(path: str, samples: int, *, is_unread_first: bool = False) -> dict[str, Any]:
    """Return an entry of ``SampleOrder.sources``. ``is_unread_first`` says that the source has an `UnreadFirst` order."""
    entry = {"path": path, "samples": samples, "text": text_identity(path)}
    if is_divided(path):
        entry["shards"] = SHARDS
    if is_unread_first:
        entry["unread_first"] = True
    return entry


def text_identity(path: str) -> str:
    """Identify a corpus's tokens, whatever sequence length they are cut to; "" if it is unreadable. Reads only headers."""
    with suppress(UserError):  # opening the source reports it
        if is_divided(path):
            return f"divided {load_division(path).digest[:16]} {text_identity(typical_part(path))}"
        if is_token_source(path):
            files = TokenSource(path).describe()
            tokens = sum(file.tokens for file in files)
            if files[0].documents is None:  # such files are often cut to one size
                return f"tokens {min(file.sha256 for file in files)[:16]} {tokens}"
            return f"megatron {sum(file.documents or 0 for file in files)} {tokens}"
        manifest = load_manifest(path)
        counts = manifest.counts
        return f"{manifest.tokenizer.sha256[:16]} {counts.documents} {counts.tokens + counts.dropped_tokens}"
    return ""


def carry_over(
    positions: Mapping[str, int], old: SampleOrder, new: SampleOrder
) -> tuple[dict[str, int], list[str]]:
    """Convert ``positions`` to the new order, and return them with a warning wherever text may be read again.

    The positions of sources that ``new`` lacks stay if they are still valid, since another island may hold those.
    """
    read: dict[str, dict[int, int]] = defaultdict(dict)
    for name, position in positions.items():
        owner, shard = split_shards(name)
        if position:
            read[owner][shard] = position
    if old.seed != new.seed and read:
        return {}, [
            Finding(
                f"data.seed was {old.seed} and is {new.seed}, so all sources are read from the beginning",
                "set it back to continue from the stored data position",
            )
        ]
    carried = {name: at for name, at in positions.items() if at and old.shards == new.shards}
    former = former_names(old.sources, new.sources)
    gone = read.keys() - new.sources.keys() - {*former.values()}
    warnings: list[str] = []
    for name, source in new.sources.items():
        samples = source["samples"]
        before = former.get(name, "")
        # A line of branches may return to an earlier length, under whose name it has older positions.
        if before != name and before in read:
            carried |= _at_same_epochs(name, source, read[before], old.sources[before], new.shards)
            if not source.get("unread_first"):
                warnings.append(_reshuffled(source, old.sources[before], sum(read[before].values())))
        elif name in read and "shards" in source:
            carried |= {stream(name, shard): at for shard, at in read[name].items()}
        elif name in read:
            if old.shards != new.shards:
                carried |= _positions(name, _frontier(read[name], samples, old.shards), samples, new.shards)
        elif name not in former and gone & old.sources.keys():
            paths = ", ".join(sorted(old.sources[each]["path"] for each in gone & old.sources.keys()))
            warnings.append(
                Finding(
                    f"{source['path']} is read from the beginning, and the run's {paths} is no longer a source; any text "
                    "that they share is trained on again",
                    "check that they do not overlap",
                )
            )
        elif name not in former and gone:
            warnings.append(
                Finding(
                    f"{source['path']} has no stored position and is read from the beginning; if the run has read it "
                    "with another training.seq_len or data.held_out, or with other files, that text is trained on again",
                    "check that its text is new",
                )
            )
    return carried, warnings


def _at_same_epochs(
    name: str, source: Mapping[str, Any], read: Mapping[int, int], before: Mapping[str, Any], shards: int
) -> dict[str, int]:
    """Return the stream positions at which a source has had the epochs that it had ``before`` it was cut anew."""
    ratio = source["samples"] / before["samples"]
    if "shards" not in source or not source.get("unread_first"):
        place = round(ratio * sum(read.values()))
        return _positions(name, place, source["samples"], source.get("shards", shards))
    # Each site has read its parts of a divided corpus at its own pace. Rounding the running sum keeps the total.
    totals = accumulate((read.get(shard, 0) for shard in range(source["shards"])), initial=0)
    steps = pairwise(round(ratio * total) for total in totals)
    return {stream(name, shard): end - begin for shard, (begin, end) in enumerate(steps)}


def _reshuffled(source: Mapping[str, Any], before: Mapping[str, Any], samples_read: int) -> Finding:
    epochs = samples_read / before["samples"]
    start = f"{source['path']} continues after {epochs:.3g} epochs, but"
    if source["text"] == before["text"] and source["samples"] != before["samples"]:
        return Finding(
            f"{start} it is prepared anew or has another data.held_out, so its sequences are reshuffled: about "
            f"{min(epochs, 1):.0%} of their text has been trained on",
            "to avoid that, keep data.held_out, and give the source the run's corpus and its seq_len",
        )
    return Finding(
        f"{start} its files or its held-out blocks have changed, so it is reshuffled: about {min(epochs, 1):.0%} of the "
        "text that it still has, held-out samples included, has been trained on "
        "(docs/guides/data.md#change-the-data-of-a-run)",
        "keep the run's files and data.held_out to avoid that",
    )


def _frontier(positions: Mapping[int, int], samples: int, shards: int) -> int:
    """Return the place after the furthest sample that was read, counted over the epochs of the whole source."""
    shards = min(shards, samples)
    places = []
    for shard, position in positions.items():
        epoch, within = divmod(position - 1, shard_size(samples, shards, shard))
        places.append(epoch * samples + within * shards + shard + 1)
    return max(places)


def _positions(source: str, place: int, samples: int, shards: int) -> dict[str, int]:
    """Return the stream positions at which exactly the samples before ``place`` have been read."""
    shards = min(shards, samples)
    epochs, rest = divmod(place, samples)
    return {
        stream(source, shard): epochs * shard_size(samples, shards, shard) + shard_size(rest, shards, shard)
        for shard in range(shards)
    }


def branch_positions(point: BranchPoint, order: SampleOrder, keep: bool) -> tuple[dict[str, int], list[str]]:
    """Return the positions from which a branch with ``order`` reads, and warnings. Without ``keep`` it starts at 0."""
    stored = point.positions()
    if stored is None:
        warning = Finding(
            "the checkpoint has no position in [[data.sources]], so they are read from the beginning",
            "use other data to avoid repeats",
        )
        return {}, [warning] if keep else []
    old = SampleOrder(**stored[1])
    paths = [source["path"] for source in order.sources.values()]
    positions, warnings = carry_over(stored[0], replace(old, sources=_origin_sources(point, paths)), order)
    if keep:
        return positions, warnings
    repeated = [s["path"] for name, s in order.sources.items() if any(n.startswith(name) for n in positions)]
    warning = Finding(
        f"the earlier run has read from {', '.join(repeated)}, and this run starts at the beginning",
        "set checkpoint.initial_load_model_only = false to continue from the earlier run's data position",
    )
    return {}, [warning] if repeated else []


def _origin_sources(point: BranchPoint, paths: Sequence[str]) -> Sources:
    """Return the origin's ``SampleOrder.sources``. A hub's milestone has them only in the model record of one site.

    A source there gets the one among the branch's ``paths`` that ends in the same name.
    """
    _, order = point.positions() or ({}, {})
    if listed := order.get("sources"):
        return dict(listed)
    settings = point.settings()
    own_paths = {other: path for path, other in _recorded_paths(point, paths, by_place=False).items()}
    sources = {}
    for path, identity in settings.get(CORPORA, {}).items():
        if identity["digest"]:
            share = settings["data"]["held_out"]
            sources[run_name(identity, share, recorded_placement(settings))] = {
                "path": own_paths.get(path, path),
                "samples": training_sequences(identity["sequences"], share),
                "text": "",
            }
    return sources


def tokens_read(point: BranchPoint, config: RunConfig) -> dict[str, int]:
    """Return the tokens that a branch's origin has merged of each source, by the names in the branch's stages.

    They include those of the origin's own origins, at any sequence length. A source that the origin has not read is left
    out. The corpora need not be on this machine. Raises UserError if the origin is damaged.
    """
    settings = point.settings()
    paths = config.data.paths
    if not (paths and settings.get(CORPORA)):
        return {}
    ready = _ready_entries(config)
    former = former_names(_origin_sources(point, paths), ready)
    # Another site's list may have other names for the corpora, but a list of another length has other corpora.
    names = recorded_names(point, paths, by_place=len(paths) == len(settings[CORPORA]))
    names |= {entry["path"]: former.get(name, name) for name, entry in ready.items()}
    samples = point.samples_read()
    return {
        stage_name: samples[names[path]] * settings["training"]["seq_len"]
        for stage_name, path in zip(stage_names(config.data.sources), paths, strict=True)
        if samples.get(names.get(path, ""))
    }


def branch_leases(point: BranchPoint, order: SampleOrder, seq_len: int) -> Leases | None:
    """Return which samples a run with elastic data has left unread, unless ``order`` gives its table another meaning.

    The result does not depend on an island's sources, because all initial members must begin with one table.
    """
    table = leases_of(point.stored.description.get("outer", {}))
    if table is None or (stored := point.positions()) is None:
        return None
    old = SampleOrder(**stored[1])
    old_seq_len = point.settings().get("training", {}).get("seq_len", seq_len)
    is_same = (old.seed, old.shards, old_seq_len) == (order.seed, order.shards, seq_len)
    return table.released() if is_same else None


def branch_warnings(views: Sequence[RunConfig]) -> list[str]:
    """Return the warnings that these islands will give, as far as their files are on this machine. Raises UserError."""
    traits = views[0].semi_sync.traits
    found = [warning for view in views for warning in _island_warnings(view)]
    if not (traits.shared_anchor or traits.per_step):
        without = [str(view.island.id) for view in views if not view.checkpoint.initial_load_path]
        if without and not all(view.checkpoint.initial_load_model_only for view in views):
            found.append(
                Finding(
                    f"island {', '.join(without)} does not set it, and reads its data from the beginning",
                    "set it for all islands",
                )
            )
    return [Finding.of(warning).within(SETTING) for warning in dict.fromkeys(found)]


def _island_warnings(config: RunConfig) -> Iterator[str]:
    checkpoint = config.checkpoint
    path = checkpoint.initial_load_path
    if not path or checkpoint.initial_load_in_hf:
        return
    if not any(Path(path, name).exists() for name in (".metadata", StepPaths.description)):
        return
    point = BranchPoint.read(Path(path))
    yield from point.warnings()
    if config.training.cooldown_tokens:
        yield from point.cooldown_warnings(config.optimizer.lr)
    sources = _ready_sources(config)
    unchecked = set(config.data.paths) - {one["path"] for one in sources.values()}
    for name in () if checkpoint.initial_load_model_only else sorted(filter(is_present, unchecked)):
        yield Finding(
            f"{name} is not verified, so only the job can tell whether it keeps its position",
            "run `data verify` first",
        )
    if config.data.sources and "dataloader" not in checkpoint.exclude_from_loading:
        order = SampleOrder(config.data.seed, config.data.shards, sources)
        yield from branch_positions(point, order, not checkpoint.initial_load_model_only)[1]
    inherited = _inherited(config, point, sources)
    yield from inherited.warnings
    if inherited.in_file:
        yield Finding(
            f"the branch inherits the run's amendments, as if its file had {' and '.join(inherited.in_file)}",
            f"set {SWITCH} = false to drop them",
        )


def keeps_step(config: RunConfig) -> bool:
    """Return whether a branch counts on from the step and the tokens of its origin."""
    checkpoint = config.checkpoint
    return not (checkpoint.initial_load_model_only or "train_state" in checkpoint.exclude_from_loading)


def _inherited(config: RunConfig, point: BranchPoint, sources: Sources) -> Inheritance:
    checkpoint = config.checkpoint
    if not (keeps_step(config) and checkpoint.initial_load_amendments):
        return Inheritance()
    sections = {"optimizer": asdict(config.optimizer), "data": asdict(config.data)}
    own = BranchSettings.of(
        sections,
        config.semi_sync,
        sources,
        written_plan(config),
        inherits_mixture=checkpoint.initial_load_mixture,
    )
    return inheritance(point, own)


def inherited_weights(config: RunConfig, point: BranchPoint) -> dict[str, float]:
    """Return, by path, the weights that an island's job takes from its origin instead of its file. Raises UserError."""
    ready = {one["path"]: (name, one) for name, one in _ready_sources(config).items()}
    recorded = recorded_names(point, config.data.paths)
    sources = {}
    for source, weight in zip(config.data.sources, estimated_weights(config), strict=True):
        # A corpus that is only at the sites is taken to be the one that the origin had under its path.
        described = source_settings(source, weight)
        name, entry = ready.get(source.path, (recorded.get(source.path, source.path), described))
        sources[name] = entry
    weights: Mapping[str, float] = _inherited(config, point, sources).changes.get(WEIGHTS, [{}, {}])[1]
    return {entry["path"]: weights[name] for name, entry in sources.items() if name in weights}


def recorded_corpora(
    point: BranchPoint, paths: Sequence[str], *, by_place: bool = True
) -> dict[str, Mapping[str, Any]]:
    """Return the identity in the origin's model record of each of a file's sources that the record has, by ``paths``."""
    recorded: Identities = point.settings().get(CORPORA, {})
    found = _recorded_paths(point, paths, by_place=by_place)
    return {path: recorded[other] for path, other in found.items() if recorded[other]["digest"]}


def _recorded_paths(point: BranchPoint, paths: Sequence[str], *, by_place: bool) -> dict[str, str]:
    """Map a file's ``paths`` to those in the origin's model record, which are one site's, after their expansion.

    A source is found by its path, or else by the last name in that, or else ``by_place`` in the list.
    """
    recorded: Identities = point.settings().get(CORPORA, {})
    keys: list[Callable[[str], object]] = [str, os.path.basename]
    if by_place:
        keys.append({path: place for listed in (recorded, paths) for place, path in enumerate(listed)}.get)
    found: dict[str, str] = {}
    for key in keys:
        taken = set(found.values())
        free = defaultdict(list)
        for other in (each for each in recorded if each not in taken):
            free[key(other)].append(other)
        for path in (each for each in paths if each not in found):
            if len(free[key(path)]) == 1:
                found[path] = free[key(path)].pop()
    return found


def recorded_names(point: BranchPoint, paths: Sequence[str], *, by_place: bool = True) -> dict[str, str]:
    """Return the name in streams and amendments of each of the `recorded_corpora`."""
    settings = point.settings()
    return {
        path: run_name(identity, settings["data"]["held_out"], recorded_placement(settings))
        for path, identity in recorded_corpora(point, paths, by_place=by_place).items()
    }


def _ready_sources(config: RunConfig) -> dict[str, dict[str, Any]]:
    """Like `_ready_entries`, with the `source_settings` of each."""
    weighted = zip(config.data.sources, estimated_weights(config), strict=True)
    settings = {source.path: source_settings(source, weight) for source, weight in weighted}
    return {name: entry | settings[entry["path"]] for name, entry in _ready_entries(config).items()}


def _ready_entries(config: RunConfig) -> dict[str, dict[str, Any]]:
    """Return the `source_entry` of each source that is verified on this machine, by name. The island checks the others."""
    entries = {}
    origin = OriginOrder.of(config)
    retired = {path: one for path, one in spare_sources(config).items() if one["digest"]}
    for source in config.data.sources:
        with suppress(UserError, OSError):  # the source may exist only at the island's site
            if source.path in retired or is_verified(source.path):
                table = replace(source, prepare_from="", share="")
                whole = reopen(table, origin.tokenizer, origin.seq_len, retired)
                samples = split(whole, origin.held_out, origin.placement)[0]
                is_unread_first = not isinstance(whole, StandIn) and bool(origin.unread_first(table))
                entry = source_entry(source.path, len(samples), is_unread_first=is_unread_first)
                entries[samples.digest[:NAME_LENGTH]] = entry
    return entries


def longest_sequence(config: RunConfig) -> int | None:
    """Return the longest sequence in tokens that the model has trained on, through its resumes, branches and this job.

    It is None if the weights have an unrecorded history.
    """
    for settings in chain(saved_settings(config), origin_settings(config)):
        earlier = settings.get(LONGEST_SEQUENCE)
        return max(earlier, config.training.seq_len) if earlier else None
    checkpoints = [each.checkpoint for each in (config, *island_configs(config))]
    if any(each.initial_load_path or each.initial_load_in_hf for each in checkpoints):
        return None
    return config.training.seq_len
