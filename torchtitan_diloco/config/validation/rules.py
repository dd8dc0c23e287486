"""Rules between settings, and between the entries of arrays of tables. To add one, add a line to `RULES`."""

import json
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from torchtitan_diloco.config import hf_config, hub_files, patterns
from torchtitan_diloco.config.parsing.expansion import ISLAND_OUTPUTS
from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.ranges import shards
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan_names import CHAT, DATASETS, is_dataset, is_user_base
from torchtitan_diloco.config.stages import broken_stages
from torchtitan_diloco.config.traits import method_traits, transport_traits
from torchtitan_diloco.config.validation.budget import broken_budget
from torchtitan_diloco.config.validation.errors import Broken
from torchtitan_diloco.config.validation.methods import broken_decoupled, broken_gateways, broken_gossip
from torchtitan_diloco.config.validation.outer_step import broken_codec, broken_merging
from torchtitan_diloco.config.validation.ranges import broken_ranges
from torchtitan_diloco.config.validation.titan import broken_muon
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.registry import WIRE_SETTINGS
from torchtitan_diloco.standalone import mirror
from torchtitan_diloco.store.folder import island_name

MESSAGE_MBIT = 8 * 1.048576
"""Size of one message of ``exchange.gloo.data_plane``."""

WORLD = "islands.ranks"
"""Stands for the number of processes of the island, in the keys of a rule; None where it is not known."""


@dataclass(frozen=True, slots=True)
class Rule:
    """A relation between the values of some keys."""

    keys: tuple[str, ...]
    """The keys involved; errors are reported on the first."""
    holds: Callable[..., bool]
    """Predicate over the keys' values, in order."""
    broken: str
    """Error message that follows "<first key>: "; {0}, {1}, ... are the values."""


def _rule(keys: str, holds: Callable[..., bool], broken: str) -> Rule:
    return Rule(tuple(keys.split()), holds, broken)


_P = "parallelism."
_DEGREES = (
    f"{_P}data_parallel_shard_degree {_P}data_parallel_replicate_degree {_P}context_parallel_degree "
    f"{_P}tensor_parallel_degree {_P}pipeline_parallel_degree {WORLD}"
)


def _shards(
    shard: int, replicate: int, context: int, tensor: int, pipeline: int, world: int | None
) -> int | None:
    """FSDP shards, with -1 resolved; None where that takes the number of ranks, or where the degrees do not fit it."""
    if shard > 0:
        return shard
    others = replicate * context * tensor * pipeline
    return None if world is None or world % others else world // others


def _fills(shard: int, replicate: int, context: int, tensor: int, pipeline: int, world: int | None) -> bool:
    shards = _shards(shard, replicate, context, tensor, pipeline, world)
    return world is None or (shards is not None and shards * replicate * context * tensor * pipeline == world)


def _batch_fits(batch: int, local: int, *degrees: int) -> bool:
    return batch < 0 or batch % (local * degrees[1] * (_shards(*degrees) or 1)) == 0


def _experts_fit(expert: int, *degrees: int) -> bool:
    shards = _shards(*degrees)
    return shards is None or shards * degrees[2] * degrees[3] % expert == 0


def _codec_takes(setting: str) -> Callable[..., bool]:
    """Check that the codec accepts ``setting``. Third-party codecs check their own; another rule covers "sync"."""
    return lambda value, wire, method: (
        value is None or method_traits(method).per_step or setting in WIRE_SETTINGS.get(wire, (setting,))
    )


def _compiled(enable: bool, components: list[str]) -> bool:
    return enable and "model" in components


_MEANINGLESS_IN_LOCKSTEP: dict[str, Any] = {
    "semi_sync.fragments": 1,
    "semi_sync.fragment_by": "tensor",
    "semi_sync.module_fqns_per_fragment": None,
    "semi_sync.overlap": 0,
    "semi_sync.mix_alpha": 0.0,
    "semi_sync.merge.method": "mean",
    "semi_sync.codec.wire": "fp32",
    "semi_sync.codec.error_feedback": False,
    "semi_sync.codec.rounding": "nearest",
    "semi_sync.codec.block": None,
    "semi_sync.codec.density": None,
    "semi_sync.codec.error_decay": 1.0,
    "semi_sync.codec.result": "wire",
    "semi_sync.codec.result_feedback": None,
    "semi_sync.found": "wait_all",
    "transport.kind": "gloo",
    "transport.max_rate": 0.0,
    "transport.streams": None,
    "debug.dump_sends": False,
}
"""Key -> the only value allowed with ``semi_sync.method = "sync"``."""


def _lockstep_rule(key: str, anyway: Any) -> Rule:
    return _rule(
        f"{key} semi_sync.method",
        lambda value, method: not method_traits(method).per_step or value == anyway,
        '({0}) is not supported with semi_sync.method = "sync", which averages gradients in every step; remove it',
    )


def _has_one_writer(path: str | None, islands: int, island: int) -> bool:
    if not path or islands == 1 or island_name(island) in path.split("/"):
        return True
    inside = os.path.normpath(path).split(os.sep)[0] != os.pardir
    return inside and not os.path.isabs(path) and "://" not in path


RULES: tuple[Rule, ...] = (
    *(_lockstep_rule(key, anyway) for key, anyway in _MEANINGLESS_IN_LOCKSTEP.items()),
    _rule(
        "semi_sync.fragments semi_sync.sync_every semi_sync.module_fqns_per_fragment",
        lambda fragments, every, lists: bool(lists) or fragments <= every,
        "({0} fragments) must be at most semi_sync.sync_every ({1}), because each fragment is sent once per sync interval",
    ),
    _rule(
        "semi_sync.module_fqns_per_fragment semi_sync.sync_every",
        lambda lists, every: len(lists or ()) <= every,
        "has more lists than semi_sync.sync_every ({1}) has steps, but each fragment is sent once per sync interval",
    ),
    _rule(
        "semi_sync.module_fqns_per_fragment",
        lambda lists: all(lists or ()),
        "({0}) has an empty list: remove it, or name the modules of its fragment",
    ),
    _rule(
        "semi_sync.module_fqns_per_fragment",
        lambda lists: sum(map(len, map(set, lists or ()))) == len(set().union(*(lists or ()))),
        "({0}) names a module in two lists; keep it in the list of the fragment that it belongs to",
    ),
    _rule(
        "semi_sync.fragments semi_sync.module_fqns_per_fragment",
        lambda fragments, lists: not lists or fragments in (1, len(lists)),
        "({0}) is incompatible with semi_sync.module_fqns_per_fragment, whose lists are the fragments; keep one of them",
    ),
    *(
        _rule(
            f"semi_sync.codec.{setting} semi_sync.codec.wire semi_sync.method",
            _codec_takes(setting),
            '({0}) is not a setting of the codec "{1}"; remove it or choose another semi_sync.codec.wire',
        )
        for setting in ("block", "density")
    ),
    _rule(
        "transport.kind semi_sync.num_islands semi_sync.method",
        # With sync another rule refuses it, and with none it is not used.
        lambda kind, islands, method: (
            not transport_traits(kind).in_process or islands == 1 or not method_traits(method).has_slots
        ),
        '("memory") connects only islands in one process, but each of these {1} islands has its own process; use "gloo"',
    ),
    _rule(
        "transport.max_rate transport.exchange_timeout_s",
        lambda rate, timeout: rate == 0 or MESSAGE_MBIT / rate < timeout,
        "({0} Mbit/s) is too low: at that rate, one message of 1 MiB takes longer than transport.exchange_timeout_s "
        "({1} s); raise one of them",
    ),
    _rule(
        "semi_sync.overlap semi_sync.sync_every",
        lambda overlap, every: overlap < every,
        "({0}) must be less than semi_sync.sync_every ({1}): a fragment is applied before it is sent again",
    ),
    _rule(
        "semi_sync.apply semi_sync.method",
        lambda apply, method: apply == "overwrite" or not method_traits(method).hub_clock,
        '("{0}") is not a setting of semi_sync.method = "{1}"; remove it, and use semi_sync.decoupled.apply, whose '
        'default is "rebase"',
    ),
    _rule(
        "semi_sync.apply semi_sync.method",
        lambda apply, method: apply == "overwrite" or method_traits(method).shared_anchor,
        '("{0}") is not supported with semi_sync.method = "{1}"; remove it, or use "diloco" or "local_sgd"',
    ),
    _rule(
        "semi_sync.keep_pace semi_sync.method",
        lambda keeps, method: not keeps or method_traits(method).shared_anchor,
        'is not supported with semi_sync.method = "{1}"; remove it, or use "diloco" or "local_sgd"',
    ),
    _rule(
        "island.own_sync_every semi_sync.keep_pace",
        lambda own, keeps: own is None or not keeps,
        "({0}) fixes the island's steps per sync, which semi_sync.keep_pace chooses; in a new run, remove the island's "
        "own interval, and in a run that has begun with it, remove semi_sync.keep_pace",
    ),
    _rule(
        "island.own_sync_every semi_sync.fragments semi_sync.module_fqns_per_fragment",
        lambda own, fragments, lists: own is None or own >= (len(lists) if lists else fragments),
        "({0}) must be at least the number of fragments, because each fragment is sent once per sync interval; raise "
        "it or lower semi_sync.fragments",
    ),
    _rule(
        "island.own_sync_every semi_sync.overlap",
        lambda own, overlap: own is None or overlap < own,
        "({0}) must be more than semi_sync.overlap ({1}): a fragment is applied before it is sent again",
    ),
    _rule(
        "walltime.end walltime.minutes",
        lambda end, minutes: not end or minutes is None,
        '("{0}") and walltime.minutes ({1}) both set the end of the job; keep one of them',
    ),
    _rule(
        "validation.sequences validation.steps",
        lambda sequences, steps: not sequences or steps == -1,
        "({0}) and validation.steps ({1}) both set the size of a validation; set validation.steps = -1",
    ),
    _rule(
        "data.loader_ranks job.base data.sources data.shared",
        lambda ranks, base, sources, shared: not ranks or (is_user_base(base) and shared and not sources),
        "({0}) splits the loader of your own job.base among the islands, which excludes [[data.sources]] and "
        "data.shared = false; remove it",
    ),
    _rule(
        "model.flavor_version job.base",
        lambda version, base: version != "installed" or is_user_base(base),
        '("{0}") needs a job.base of your own; remove it',
    ),
    _rule(
        "data.held_out data.sources islands",
        lambda share, sources, islands: not share or bool(sources or islands),
        "({0}) needs [[data.sources]]; add a source or remove it",
    ),
    _rule(
        "data.assignment semi_sync.method",
        lambda assignment, method: assignment != "elastic" or method_traits(method).shared_anchor,
        '("{0}") is not supported with semi_sync.method = "{1}"; remove it, or use "diloco", "local_sgd" or "decoupled"',
    ),
    _rule(
        "data.assignment data.sources",
        lambda assignment, sources: assignment != "elastic" or bool(sources),
        '("{0}") needs [[data.sources]]; add a source or remove it',
    ),
    _rule(
        "data.shards semi_sync.num_islands data.sources",
        lambda count, islands, sources: not sources or count >= islands,
        "({0}) must be at least semi_sync.num_islands ({1}), so that every island gets a shard",
    ),
    *(
        _rule(
            f"{section}.dataset {section}.dataset_path",
            lambda name, path: name.lower() != CHAT or bool(path),
            f'("chat") needs {section}.dataset_path, a JSON Lines file of conversations',
        )
        for section in ("training", "validation")
    ),
    *(
        _rule(
            f"{section}.dataset {used} job.base",
            # A base may have a loader of its own, which is asked for with no name. The user's may register any name.
            lambda name, used, base, needed=needed: (
                used != needed or is_dataset(name) or is_user_base(base) or (base and not name)
            ),
            '("{0}") is not a data set of TorchTitan, which has ' + f"{', '.join(DATASETS)}; {remedy}",
        )
        for section, used, needed, remedy in (
            ("training", "data.sources", [], "prepare your own as [[data.sources]]"),
            ("validation", "validation.enable", True, "use one of them or switch validation off"),
        )
    ),
    *(
        _rule(
            f"{key} semi_sync.num_islands island.id",
            _has_one_writer,
            '("{0}") leads out of the island\'s folder, so islands that share a file system would overwrite each '
            "other's files; give a relative path and move the run with job.dump_folder, or give each island a path "
            f"with a folder {island_name('{2}')} in it (in its [[islands]] table)",
        )
        for key in ISLAND_OUTPUTS
    ),
    _rule(
        "lr_scheduler.total_steps training.steps",
        lambda total, steps: total is None or total >= steps,
        "({0}) is less than training.steps ({1}): the learning rate would fall below its end value after step {0}; "
        "raise it or lower training.steps",
    ),
    _rule(
        _DEGREES,
        _fills,
        "({0}) x replicate ({1}) x context ({2}) x tensor ({3}) x pipeline ({4}) is not the island's {5} ranks; set "
        "the shard degree to -1 to use all remaining ranks",
    ),
    _rule(
        f"training.global_batch_size training.local_batch_size {_DEGREES}",
        _batch_fits,
        "({0}) must be a multiple of training.local_batch_size ({1}) x the data-parallel degrees",
    ),
    _rule(
        f"{_P}expert_parallel_degree {_DEGREES}",
        _experts_fit,
        "({0}) must divide shards ({1}) x context ({3}) x tensor ({4}) ranks",
    ),
    _rule(
        f"training.seq_len {_P}tensor_parallel_degree {_P}enable_sequence_parallel {_P}context_parallel_degree",
        lambda length, tensor, split, context: (
            length % ((tensor if split else 1) * (2 * context if context > 1 else 1)) == 0
        ),
        "({0}) must be a multiple of parallelism.tensor_parallel_degree ({1}) x 2 x "
        "parallelism.context_parallel_degree ({3}) where those are used",
    ),
    _rule(
        f"loss.num_chunks training.seq_len {_P}context_parallel_degree",
        lambda chunks, length, context: chunks is None or length % (chunks * context) == 0,
        "({0}) must divide training.seq_len ({1}) / parallelism.context_parallel_degree ({2})",
    ),
    _rule(
        f"training.local_batch_size {_P}pipeline_parallel_microbatch_size {_P}pipeline_parallel_degree",
        lambda batch, micro, pipeline: pipeline == 1 or batch % micro == 0,
        "({0}) must be a multiple of parallelism.pipeline_parallel_microbatch_size ({1})",
    ),
    _rule(
        f"training.disable_cuda_graphs {_P}pipeline_parallel_degree",
        lambda off, pipeline: pipeline == 1 or off,
        "must be true with parallelism.pipeline_parallel_degree = {1}: CUDA graphs cannot hold pipelines",
    ),
    _rule(
        "activation_checkpoint.mode compile.enable compile.components",
        lambda mode, *compiled: mode != "memory_budget" or _compiled(*compiled),
        '= "memory_budget" needs compile.enable = true and "model" in compile.components',
    ),
    _rule(
        f"{_P}enable_async_tensor_parallel compile.enable compile.components",
        lambda wanted, *compiled: not wanted or _compiled(*compiled),
        'needs compile.enable = true and "model" in compile.components',
    ),
    _rule(
        "quantize.linear.float8.emulate model.converters compile.enable compile.components",
        lambda emulate, used, *compiled: (
            not emulate or "quantize.linear.float8" not in used or not _compiled(*compiled)
        ),
        'is incompatible with compile.enable and "model" in compile.components',
    ),
    _rule(
        "training.dataloader.persistent_workers training.dataloader.num_workers",
        lambda wanted, workers: not wanted or workers > 0,
        "needs training.dataloader.num_workers above 0",
    ),
    _rule(
        "training.dataloader.prefetch_factor training.dataloader.num_workers",
        lambda ahead, workers: ahead is None or workers > 0,
        "({0}) needs training.dataloader.num_workers above 0",
    ),
    _rule(
        "checkpoint.create_seed_checkpoint",
        lambda wanted: not wanted,
        "an island cannot make a seed checkpoint, and needs none, since all islands start from the same weights; remove "
        "it, or make the checkpoint with TorchTitan alone",
    ),
    _rule(
        "checkpoint.last_save_in_hf checkpoint.last_save_model_only",
        lambda hf, model_only: not hf or model_only,
        "needs checkpoint.last_save_model_only = true",
    ),
    *(
        _rule(
            f"{key} checkpoint.enable",
            lambda wanted, enable: enable or not wanted,
            "needs checkpoint.enable = true: nothing is loaded without it, and the model would begin with random weights",
        )
        for key in ("checkpoint.initial_load_path", "checkpoint.initial_load_in_hf")
    ),
    _rule(
        "checkpoint.initial_load_in_hf checkpoint.initial_load_model_only",
        lambda hf, model_only: not hf or model_only,
        "needs checkpoint.initial_load_model_only = true",
    ),
    _rule(
        "checkpoint.initial_load_in_hf_quantized checkpoint.initial_load_in_hf checkpoint.initial_load_path",
        lambda quantized, hf, path: not quantized or bool(hf and path),
        "needs checkpoint.initial_load_in_hf = true and checkpoint.initial_load_path",
    ),
    *(
        _rule(f"checkpoint.{key}", lambda states: "model" not in states, 'must not hold "model"')
        for key in ("exclude_from_loading", "allow_missing")
    ),
    _rule(
        "profiling.profile_freq profiling.profiler_active profiling.profiler_warmup profiling.enable_profiling",
        lambda freq, active, warmup, used: not used or freq >= active + warmup,
        "({0}) must be at least profiling.profiler_active ({1}) + profiling.profiler_warmup ({2})",
    ),
    *(
        _rule(
            # Other methods never wait for islands inside a model collective.
            f"transport.exchange_timeout_s {inside} semi_sync.method",
            lambda exchange, collective, method: not method_traits(method).per_step or exchange < collective,
            f'({{0:g}} s) must be less than {inside} ({{1}} s) with semi_sync.method = "sync": otherwise, when '
            "another island is lost, this island's own collectives time out before the exchange does",
        )
        for inside in ("comm.train_timeout_seconds", "comm.init_timeout_seconds")
    ),
    _rule(
        "hub.save_interval_s hub.save_every",
        lambda interval, every: not interval or every == 1,
        "({0} s) replaces hub.save_every ({1}); remove one of them",
    ),
    _rule(
        "hub.workers hub.worker_urls",
        lambda count, urls: not count or not urls,
        "({0}) starts local workers, and cannot be combined with the remote workers of hub.worker_urls; remove one "
        "of the two",
    ),
    _rule(
        "hub.worker_secret hub.worker_urls",
        lambda secret, urls: bool(secret) or not urls,
        "must name a file if hub.worker_urls is set, to authenticate requests; write a secret to the file with "
        "`openssl rand -hex 32`, and copy it to each worker",
    ),
    _rule(
        "hub.worker_urls hub.cert",
        lambda urls, cert: not cert or all(url.startswith("https:") for url in urls),
        "must all begin with https if the hub has a certificate (hub.cert), because http would send the islands' "
        "tokens unencrypted",
    ),
    _rule(
        "hub.heartbeat_timeout_s lighthouse.heartbeat_interval_s transport.kind",
        lambda silence, beat, kind: not transport_traits(kind).uses_hub or beat < silence,
        "({0} s) must be more than lighthouse.heartbeat_interval_s ({1} s), the interval between island heartbeats",
    ),
    _rule(
        "milestones.interval checkpoint.enable transport.kind semi_sync.method hub.dir",
        lambda interval, enable, kind, method, hub_folder: (
            not interval
            or enable
            or ((transport_traits(kind).uses_hub or bool(hub_folder)) and method_traits(method).shared_anchor)
        ),
        "({0}) needs checkpoint.enable = true: no hub holds this run's state, so the islands make milestones from "
        "their checkpoints; if this file is for a hub, set hub.dir instead",
    ),
    *(
        _rule(
            f"milestones.{action} milestones.interval checkpoint.enable transport.kind semi_sync.method",
            lambda is_set, interval, enable, kind, method: (
                not is_set
                or interval
                or enable
                or (transport_traits(kind).uses_hub and method_traits(method).shared_anchor)
            ),
            "would never run, because this run keeps no milestones; set checkpoint.enable = true",
        )
        for action in ("export", "command")
    ),
    _rule(
        "milestones.export model.freeze transport.kind semi_sync.method",
        lambda export, freeze, kind, method: (
            not (
                export and freeze and transport_traits(kind).uses_hub and method_traits(method).shared_anchor
            )
        ),
        "cannot work at the hub, which lacks the parameters in model.freeze; remove it, and run `export` at a site",
    ),
    _rule(
        "lighthouse.heartbeat_interval_s lighthouse.heartbeat_timeout_s",
        lambda beat, silence: beat < silence,
        "({0} s) must be less than lighthouse.heartbeat_timeout_s ({1} s)",
    ),
    _rule(
        "lighthouse.heartbeat_timeout_s transport.exchange_timeout_s transport.kind semi_sync.method",
        lambda silence, exchange, kind, method: (
            not transport_traits(kind).peer_to_peer or method_traits(method).standalone or silence < exchange
        ),
        "({0:g} s) must be less than transport.exchange_timeout_s ({1:g} s): exchanges would fail repeatedly "
        "before the unresponsive island is evicted; lower it or raise the other",
    ),
)


def broken_relations(config: RunConfig, world: int | None = None) -> Iterator[Broken]:
    """(keys, message) for each rule that does not hold; the message says what to change.

    Rules about a value outside its own range are left out: they may not even be computable.

    Args:
        world: Processes of the island, for the rules on parallel degrees; None = not known.
    """
    outside = {key for key, _ in broken_ranges(config)}
    for rule in RULES:
        if outside.intersection(rule.keys):
            continue
        values = [world if key == WORLD else get(config, key) for key in rule.keys]
        if not rule.holds(*values):
            written = [str(value).lower() if isinstance(value, bool) else value for value in values]
            yield rule.keys, rule.broken.format(*written)
    for involved, message in (
        *broken_tables(config),
        *broken_merging(config),
        *broken_codec(config),
        *broken_muon(config),
        *hf_config.broken_transformers_settings(config),
        *broken_budget(config),
        *broken_stages(config),
        *broken_decoupled(config),
        *broken_gossip(config),
        *broken_gateways(config, world),
    ):
        if not outside.intersection(involved):
            yield involved, message


def require_ranks(config: RunConfig, ranks: int) -> None:
    """Raise UserError if the settings of an island do not fit its number of processes."""
    broken = [f"{keys[0]}: {message}" for keys, message in broken_relations(config, ranks) if WORLD in keys]
    if broken:
        raise UserError("\n".join(f"island {config.island.id}: {line}" for line in broken))


def broken_tables(config: RunConfig) -> Iterator[Broken]:
    """Yield each rule that an entry of an array of tables violates. The keys name the entry."""
    yield from _present_beyond_the_shards(config)
    yield from _options_without_input(config)
    yield from _unusable_shares(config)
    yield from _unusable_addresses(config)
    yield from _twice("data.sources", "path", config.data.paths, _place)
    if config.data.sources and not any(source.weight for source in config.data.sources):
        yield (
            ("data.sources[0].weight",),
            "is 0, and no other source has a weight; give at least one a weight above 0",
        )
    yield from _twice("islands", "name", [table.name for table in config.islands])
    yield from _broken_mirrors(config)


def _broken_mirrors(config: RunConfig) -> Iterator[Broken]:
    key = "hub.mirrors"
    entries = config.hub.mirrors
    valid = []
    for i, entry in enumerate(entries):
        try:
            mirror.check_settings(entry.remote, entry.bwlimit, entry.rsh)
            valid.append(entry.remote)
        except mirror.UsageError as error:
            valid.append("")  # it may hold a key, which no message quotes
            yield (f"{key}[{i}].remote",), str(error)
    ids = config.table_ids
    taken = []
    for i, island in enumerate(entry.island for entry in entries):
        if island is not None and (island in taken or island < 0 or (ids and island not in ids)):
            yield (f"{key}[{i}].island",), f"({island}) must be the id of an island that has no other mirror"
        taken.append(island)
    # Two mirrors of one folder would delete each other's files.
    yield from _twice(key, "remote", valid, lambda remote: remote.rstrip("/"))
    yield from _twice(key, "dir", [entry.dir for entry in entries], _place)


def _options_without_input(config: RunConfig) -> Iterator[Broken]:
    # A run folder's config.toml spells out the defaults that its run began with.
    defaults: dict[str, tuple[object, ...]] = {
        "exclude": (None, []),
        "text_key": ("text",),
        "format": (None, "auto"),
        "bos": ("auto", "always"),
    }
    for i, source in enumerate(config.data.sources):
        if source.seq_len and source.seq_len > 0 and config.training.seq_len % source.seq_len:
            yield (
                (f"data.sources[{i}].seq_len", "training.seq_len"),
                f"({source.seq_len}) must divide training.seq_len ({config.training.seq_len}), which joins whole rows",
            )
        for name, accepted in defaults.items():
            if not source.prepare_from and getattr(source, name) not in accepted:
                yield (
                    (f"data.sources[{i}].{name}",),
                    "applies only to prepare_from; set that, or remove this key",
                )


def _unusable_shares(config: RunConfig) -> Iterator[Broken]:
    for i, source in enumerate(config.data.sources):
        obstacles = {
            "excludes present, since the share selects the shards; remove that": source.present,
            'needs data.assignment = "elastic"; set that': config.data.assignment != "elastic",
        }
        for message, applies in obstacles.items():
            if source.has_parts and applies:
                yield (f"data.sources[{i}].{'divided' if source.divided else 'share'}",), message
        if source.divided and not config.data.share:
            message = (
                "needs data.share; give each [[islands]] table the share that `plan` proposes, or begin with"
            )
            yield (f"data.sources[{i}].divided", "data.share"), f'{message} share = "0-99" under [data]'
    if config.data.share and not any(source.divided for source in config.data.sources):
        yield ("data.share", "data.sources"), "applies to no source; set divided = true in the large ones"


def _unusable_addresses(config: RunConfig) -> Iterator[Broken]:
    for i, source in enumerate(config.data.sources):
        files = hub_files.HubFiles.parse(source.prepare_from)
        if source.prepare_from.startswith(hub_files.SCHEME) and not (files and files.is_pinned):
            yield (
                (f"data.sources[{i}].prepare_from",),
                f"must have the form {hub_files.FORM}, so that all sites get the same files; copy the 40 digits of a "
                "commit from the dataset's history, or let `init --text` find them",
            )
        for key, given in (
            ("prepare_from", [files.selection] if files else []),
            ("exclude", source.exclude or []),
        ):
            for pattern in given:
                try:
                    patterns.alternatives(pattern)
                except ValueError as error:
                    yield (f"data.sources[{i}].{key}",), f"{error}; use a wildcard"
        for pattern in source.exclude or ():
            if pattern.strip("./") == "" or pattern.startswith(("/", hub_files.SCHEME)):
                yield (
                    (f"data.sources[{i}].exclude",),
                    f'has "{pattern}"; give each file by its path below the folder or the dataset of prepare_from',
                )
    if config.model.hf_assets_repo and config.model.hf_assets_path.startswith("bundled:"):
        yield (
            ("model.hf_assets_repo", "model.hf_assets_path"),
            "needs a folder to fill; set model.hf_assets_path",
        )


def _present_beyond_the_shards(config: RunConfig) -> Iterator[Broken]:
    count = config.data.shards
    for i, source in enumerate(config.data.sources):
        last = max(shards(source.present), default=0)
        if last >= count:
            yield (
                (f"data.sources[{i}].present", "data.shards"),
                f"({json.dumps(source.present)}) names shard {last}, and data.shards = {count} are numbered from 0 to "
                f"{count - 1}; name only those or raise data.shards",
            )


def _place(path: str) -> str:
    """Canonicalize a path: resolve links, and map the files of a Megatron corpus to their prefix."""
    try:
        place = os.path.realpath(path) if path else ""
    except (OSError, ValueError):
        return path
    return place.removesuffix(".bin").removesuffix(".idx")


def _twice(
    table: str, key: str, values: list[str], meaning: Callable[[str], str] = lambda value: value
) -> Iterator[Broken]:
    """Report duplicate values, compared after normalization by ``meaning``."""
    first: dict[str, int] = {}
    for i, value in enumerate(values):
        if value and (before := first.get(meaning(value))) is not None:
            other = "" if values[before] == value else f" ({_quoted(values[before])}), written differently"
            yield (
                (f"{table}[{i}].{key}",),
                f"({_quoted(value)}) is already that of {table}[{before}]{other}; remove one of them "
                f"or give it another {key}",
            )
        first.setdefault(meaning(value), i)


def _quoted(value: str) -> str:
    return json.dumps(value, ensure_ascii=False)
