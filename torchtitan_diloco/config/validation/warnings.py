"""Warnings and notes on a valid configuration: placeholders, and settings that have no effect or an unexpected one."""

import os
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass

from torchtitan_diloco.config.parsing.reader import island_configs
from torchtitan_diloco.config.resolved import written_keys
from torchtitan_diloco.config.schema.catalog import base_values, flavor_shape
from torchtitan_diloco.config.schema.diloco import BY_TOKENS, SemiSyncConfig
from torchtitan_diloco.config.schema.fields import get, keys
from torchtitan_diloco.config.schema.run import RunConfig, ValidationConfig
from torchtitan_diloco.config.schema.titan_names import is_dataset, is_user_base
from torchtitan_diloco.config.shape import custom_keys
from torchtitan_diloco.config.validation.budget import budget_warnings
from torchtitan_diloco.config.validation.errors import COMMAND_LINE, DEFAULTS
from torchtitan_diloco.config.validation.outer_step import codec_notes, merging_notes
from torchtitan_diloco.config.validation.timeouts import membership_notes, quorum_notes
from torchtitan_diloco.config.validation.titan import graphs_off_note
from torchtitan_diloco.errors import Finding

_MODEL_OF_BASE = ("model.name", "model.flavor", "parallelism.expert_parallel_comm_backend")

_WITHOUT_EXCHANGE = (
    "semi_sync.guard.skip_bad_steps",
    "semi_sync.method",
    "semi_sync.num_islands",
    "semi_sync.outer.",  # one warning covers this table
)

_OUTER_IS_NOT_USED = {
    "none": "the islands exchange nothing",
    "sync": "there is no outer optimizer",
    "local_sgd": "the islands' parameters are replaced by their mean",
}

_OF_ITS_LOADER = (
    "training.dataset",
    "training.dataset_path",
    *(key for key in keys() if key.startswith("training.dataloader.")),
)

# These settings raised a small model's held-out loss (benchmarks/figures.md).
HARMFUL_MOMENTUM = ((5, 0.8), (20, 0.9))
"""Pairs of a sync interval and the lowest outer momentum that was harmful at it, with two islands."""

STUDIED_LR = 0.7
"""The outer learning rate of those measurements."""

HARMFUL_AT_LOW_LR = (20, 0.9)
"""The pair that was also harmful at rates down to 0.2, with the mean and with RDA. A lower rate does not compensate."""

GOSSIP_MOMENTUM = 0.8
"""The outer momentum at which that rate was harmful to gossip without Mix2."""

ADAPTIVE_MOMENTUM = 0.7
"""Above this, three equal islands have a momentum of more than 0.9 under the adaptive outer step."""

LONG_INTERVAL = 60
"""The sync interval at which three unequal islands were no faster than the fastest one alone."""

NOT_HELD_OUT = "so its loss is not a held-out loss"
HOLD_OUT = "use a separate corpus, or data.held_out"

_HOST = re.compile(r"(?<=//)[\w.-]+\.example\.org(?![\w.-])")
"""RFC 2606 reserves this domain for examples."""
_ACCOUNT = re.compile(r"^YOUR_ACCOUNT$")
_FOLDER = re.compile(r"/YOUR/SCRATCH\b")


def notes(config: RunConfig, origins: Mapping[str, str]) -> list[Finding]:
    """Return the warnings and notes for a configuration; ``origins`` as in `Resolved`."""
    return [*setting_notes(config, origins), *_held_out_warnings(config), *budget_warnings(config)]


def setting_notes(config: RunConfig, origins: Mapping[str, str]) -> list[Finding]:
    """Return those `notes` that follow from one island's settings alone."""
    written = written_keys(config, origins)
    return [
        *_training_notes(config, origins),
        *_loader_notes(config, written),
        *_mixture_notes(config),
        *_base_notes(config),
        *_unused_outer_notes(config, origins),
        *_graph_notes(config),
        *_method_notes(config, origins),
        *membership_notes(config),
        *quorum_notes(config, written),
        *_monitoring_notes(config, origins),
        *_idle_switches(config, written),
        *_expert_notes(config),
        *merging_notes(config, written),
        *_pace_notes(config, origins),
        *codec_notes(config, written),
        *_tuning_notes(config.semi_sync),
        *interval_notes(config),
        *_checkpoint_notes(config),
    ]


def _training_notes(config: RunConfig, origins: Mapping[str, str]) -> Iterator[Finding]:
    if config.training.dtype == "bfloat16":
        yield Finding(
            'training.dtype = "bfloat16": updates that are small relative to a weight are rounded away, and the '
            "weights of norm layers may never change",
            '"float32" with training.mixed_precision_param = "bfloat16" '
            "computes as fast and keeps those updates",
        )
    if config.training.tokens and origins["training.steps"] == COMMAND_LINE != origins["training.tokens"]:
        yield Finding(
            f"training.steps only sets the learning-rate schedule, and the run ends after training.tokens "
            f"({config.training.tokens:,})",
            f"for a run of {config.training.steps} steps, add --training.tokens none",
        )
    total = config.lr_scheduler.total_steps or config.training.steps
    if config.lr_scheduler.warmup_steps >= total:
        yield Finding(
            f"lr_scheduler.warmup_steps ({config.lr_scheduler.warmup_steps}) covers all {total} steps: TorchTitan "
            f"shortens the warm-up to {total} and the learning rate never decays",
            "lower it",
        )


def _mixture_notes(config: RunConfig) -> Iterator[Finding]:
    lists = [config.data.sources, *(table.settings.get("data.sources", []) for table in config.islands)]
    follows_sizes = any(source.weight == BY_TOKENS for sources in lists for source in sources)
    if config.data.max_epochs is not None and not any(lists):
        yield _useless("data.max_epochs", "TorchTitan's loader or your own")
    if config.data.temperature is not None and not follows_sizes:
        yield Finding(
            "data.temperature: has no effect, because no source's weight follows its size",
            f'remove it, or give those sources weight = "{BY_TOKENS}"',
        )


def _loader_notes(config: RunConfig, of_user: Collection[str]) -> Iterator[Finding]:
    written = [key for key in _OF_ITS_LOADER if key in of_user]
    if config.data.sources and written:
        yield Finding(
            f"{' and '.join(written)}: not used, because [[data.sources]] is given; its loader reads in "
            "the trainer's own process",
            "remove what is not used",
        )
    validates_own_data = config.data.held_out or config.validation.dataset_path
    if config.data.sources and config.validation.enable and not validates_own_data:
        yield Finding(
            f'validation.dataset = "{config.validation.dataset}" is read by TorchTitan\'s own loader, which may download it',
            "to validate on your own data, set data.held_out or validation.dataset_path",
            severity="note",
        )
    # [[data.sources]] cannot hold conversations, and would replace the loader of the user's function.
    if not (config.data.sources or config.training.dataset == "chat" or is_user_base(config.job.base)):
        yield Finding(
            f'training.dataset = "{config.training.dataset}" is read by TorchTitan\'s own loader, which keeps no ledger '
            "of the samples that were trained on",
            "use [[data.sources]] to get one",
            severity="note",
        )


def _base_notes(config: RunConfig) -> Iterator[Finding]:
    if not config.job.base:
        return
    base = base_values(config)
    changed = [key for key in _MODEL_OF_BASE if get(config, key) != base[key]]
    changed += [f"model.{key}" for key in custom_keys(config.model)]
    if changed or config.model.converters:
        yield Finding(
            f'job.base = "{config.job.base}" is of another model (see '
            f"{', '.join(changed or ['model.converters'])}): its attention, conversions and loss are not used, "
            "but its other settings and a loss class of your own apply",
            "choose a base of this model to use them",
            severity="note",
        )


def _unused_outer_notes(config: RunConfig, origins: Mapping[str, str]) -> Iterator[Finding]:
    sync = config.semi_sync
    if sync.method in _OUTER_IS_NOT_USED and any(
        origin not in DEFAULTS for k, origin in origins.items() if k.startswith("semi_sync.outer.")
    ):
        yield Finding(
            f'semi_sync.method = "{sync.method}": [semi_sync.outer] is not used, because '
            + _OUTER_IS_NOT_USED[sync.method],
            "remove that table",
            key="semi_sync.outer",
        )


def _graph_notes(config: RunConfig) -> Iterator[Finding]:
    if note := graphs_off_note(config):
        yield Finding(note, "set training.disable_cuda_graphs = true")


def _useless(key: str, cause: str) -> Finding:
    return Finding(f"{key}: has no effect with {cause}", "remove it")


def _method_notes(config: RunConfig, origins: Mapping[str, str]) -> Iterator[Finding]:
    sync = config.semi_sync
    method = f'semi_sync.method = "{sync.method}"'
    if sync.traits.per_step:
        if sync.merge.weight != "equal" and origins["semi_sync.merge.weight"] not in DEFAULTS:
            yield _useless("semi_sync.merge.weight", f"{method}, where all islands have equal weight")
        for key, origin in origins.items():
            if "semi_sync.guard." in key and origin not in DEFAULTS:
                yield _useless(key, f"{method}, which exchanges no deltas")
        if any(key.startswith("islands[") and key.endswith(".semi_sync.sync_every") for key in origins):
            yield Finding(
                f"[[islands]] semi_sync.sync_every: has no effect with {method}, which averages in every step",
                "remove it",
                key="semi_sync.sync_every",
            )
        elif config.island.own_sync_every is not None:
            yield _useless("island.own_sync_every", f"{method}, which averages in every step")
    elif (
        not (sync.traits.standalone or config.training.tokens or config.training.cooldown_tokens)
        and sync.sync_every > config.training.steps
    ):
        yield Finding(
            f"semi_sync.sync_every ({sync.sync_every}) is more than training.steps ({config.training.steps}): "
            "the islands exchange only once, at the last step",
            "lower it",
        )
    if sync.traits.has_slots:
        if origins["semi_sync.outer.min_lr_factor"] not in DEFAULTS and sync.outer.schedule == "constant":
            yield _useless("semi_sync.outer.min_lr_factor", 'semi_sync.outer.schedule = "constant"')
        if origins["semi_sync.fragment_by"] not in DEFAULTS and sync.module_fqns_per_fragment:
            yield _useless(
                "semi_sync.fragment_by", "semi_sync.module_fqns_per_fragment, which defines the fragments"
            )
    if sync.traits.standalone and sync.num_islands > 1:
        yield Finding(
            f'semi_sync.method = "none": the {sync.num_islands} islands train on their own',
            'use "diloco" to train one model',
            severity="note",
        )
    if sync.traits.standalone:
        for key, origin in origins.items():
            needs_exchange = key.startswith("semi_sync.") and not key.startswith(_WITHOUT_EXCHANGE)
            if needs_exchange and origin not in DEFAULTS:
                yield _useless(key, f"{method}, which exchanges nothing")
    fixed_shards = sync.fragments > 1 or sync.overlap or sync.traits.hub_clock
    has_own_sources = config.data.sources and not config.data.shared
    if has_own_sources and fixed_shards and config.data.assignment != "elastic":
        yield Finding(
            'data.shared = false: with semi_sync.fragments above 1, an overlap or method "decoupled", shards are '
            f"never reassigned, so an island reads only one shard in {sync.num_islands} "
            "(semi_sync.num_islands), even of a source that no other island has",
            'set data.assignment = "elastic" to read all shards',
        )


def _monitoring_notes(config: RunConfig, origins: Mapping[str, str]) -> Iterator[Finding]:
    milestones = config.milestones
    if config.checkpoint.enable and 0 < milestones.interval < config.checkpoint.interval:
        yield Finding(
            f"milestones.interval ({milestones.interval}) is less than checkpoint.interval ({config.checkpoint.interval}): "
            "an island keeps at most one milestone for each checkpoint",
            "raise it",
        )
    if not milestones.interval and origins["milestones.keep"] not in DEFAULTS:
        yield Finding("milestones.keep: has no effect without milestones.interval", "remove it")
    if not milestones.export and any("{export}" in word or "{scores}" in word for word in milestones.command):
        yield Finding(
            "milestones.command: nothing replaces its {export} or {scores}", "set milestones.export = true"
        )
    if milestones.actions and not config.hub_holds_model and milestones.island not in config.island_ids:
        yield Finding(
            f"{milestones.actions[-1]}: island {milestones.island} is to run it, but is not one of this file's islands",
            "set milestones.island",
        )
    lacks_hub = config.semi_sync.traits.standalone or not config.transport.traits.uses_hub
    if config.alerts.has_receiver and lacks_hub:
        yield Finding(
            "[alerts]: this run has no hub, so alerts are sent only if `run` starts it",
            "use a hub to get alerts from a cluster",
            key="alerts",
            severity="note",
        )
    if config.alerts.ping_file and lacks_hub:
        yield Finding(
            "alerts.ping_file: has no effect unless `hub serve` reads this file",
            "set it in the hub's file",
            severity="note",
        )


def _pace_notes(config: RunConfig, origins: Mapping[str, str]) -> Iterator[Finding]:
    sync = config.semi_sync
    if sync.keep_pace and sync.apply == "overwrite" and origins["semi_sync.apply"] not in DEFAULTS:
        yield Finding(
            'semi_sync.apply = "overwrite": has no effect, because semi_sync.keep_pace rebases',
            "remove it",
        )


def _checkpoint_notes(config: RunConfig) -> Iterator[Finding]:
    if not config.checkpoint.enable:
        yield Finding(
            "checkpoint.enable = false: a stopped run cannot be continued, and the trained model is not saved",
            "set checkpoint.enable = true",
        )
    elif config.checkpoint.last_save_model_only:
        yield Finding(
            "checkpoint.last_save_model_only = true: a finished run cannot be continued from its last checkpoint",
            "set it to false if you may train further",
            severity="note",
        )


def _expert_notes(config: RunConfig) -> Iterator[Finding]:
    model = config.model
    if not model.expert_bias and _may_have_experts(config):
        yield Finding(
            "model.expert_bias = false: no routing bias balances the load of the experts",
            "watch their load, or set it to true",
            severity="note",
        )
        return
    shape = flavor_shape(model.name, model.flavor) if model.name in ("qwen3", "gpt_oss") else None
    if shape and shape.experts and config.job.require_hf_export:
        yield Finding(
            f"model.expert_bias: Hugging Face's {model.name} has no routing bias, so `export --format hf` will be refused",
            "set it to false to train without one",
            severity="note",
        )


@dataclass(frozen=True, slots=True)
class Need:
    """Some keys have an effect only if a condition holds, which ``wording`` names."""

    keys: tuple[str, ...]
    wording: str
    is_met: Callable[[RunConfig], object]


def _anywhere(config: RunConfig, key: str) -> list[object]:
    """Return a key's values in the run and in the [[islands]] tables, since one file serves all islands."""
    return [get(config, key), *(table.settings[key] for table in config.islands if key in table.settings)]


def _may_have_experts(config: RunConfig) -> bool:
    shape = flavor_shape(config.model.name, config.model.flavor)
    return shape is None or bool(shape.experts) or is_user_base(config.job.base)


def _names_validation_data(config: RunConfig) -> bool:
    return bool(config.validation.dataset_path) or config.validation.dataset != ValidationConfig().dataset


def _validates_with_a_loader(config: RunConfig) -> bool:
    return _names_validation_data(config) or not config.data.held_out or is_user_base(config.job.base)


NEEDS = (
    Need(
        (
            "checkpoint.initial_load_model_only",
            "checkpoint.initial_load_amendments",
            "checkpoint.initial_load_mixture",
        ),
        "checkpoint.initial_load_path",
        lambda c: any(_anywhere(c, "checkpoint.initial_load_path")),
    ),
    Need(("debug.moe_force_load_balance",), "a mixture of experts", _may_have_experts),
    Need(
        ("parallelism.enable_sequence_parallel",),
        "tensor parallelism",
        lambda c: set(_anywhere(c, "parallelism.tensor_parallel_degree")) != {1},
    ),
    Need(
        ("activation_checkpoint.visualize_memory_budget_pareto",),
        'activation_checkpoint.mode = "memory_budget"',
        lambda c: "memory_budget" in _anywhere(c, "activation_checkpoint.mode"),
    ),
    Need(
        ("activation_checkpoint.preserve_rng_state", "activation_checkpoint.debug"),
        "activation checkpointing",
        lambda c: set(_anywhere(c, "activation_checkpoint.mode")) != {"none"},
    ),
    Need(
        ("quantize.linear.float8.emulate",),
        '"quantize.linear.float8" in model.converters',
        lambda c: any(_anywhere(c, "model.converters")),
    ),
    Need(
        ("metrics.save_for_all_ranks",),
        "metrics.enable_tensorboard or metrics.enable_wandb",
        lambda c: (
            any(_anywhere(c, "metrics.enable_tensorboard") + _anywhere(c, "metrics.enable_wandb"))
            or is_user_base(c.job.base)
        ),
    ),
    Need(
        ("validation.dataloader.persistent_workers", "validation.dataloader.pin_memory"),
        "a validation.dataset for TorchTitan's loader",
        _validates_with_a_loader,
    ),
    Need(
        ("validation.dataloader.persistent_workers",),
        "validation.dataloader.num_workers",
        lambda c: any(_anywhere(c, "validation.dataloader.num_workers")),
    ),
    Need(
        ("debug.deterministic_warn_only",),
        "debug.deterministic",
        lambda c: any(_anywhere(c, "debug.deterministic")),
    ),
    Need(
        ("debug.emulate_bfloat16",),
        'optimizer.name = "Muon"',
        lambda c: "Muon" in _anywhere(c, "optimizer.name"),
    ),
    Need(
        ("island.exchange_frozen",),
        "model.freeze",
        lambda c: c.model.freeze or c.job.base,  # a function can freeze parameters too
    ),
)


def _idle_switches(config: RunConfig, written: Collection[str]) -> list[Finding]:
    """Warn of each boolean key that the user has changed, although the other settings leave it without effect."""
    schema = RunConfig()
    return [
        Finding(f"{key}: has no effect without {need.wording}", "remove it")
        for need in NEEDS
        for key in need.keys
        if key in written and get(config, key) != get(schema, key) and not need.is_met(config)
    ]


def interval_notes(config: RunConfig) -> Iterator[Finding]:
    """Note a sync interval at which added sites are unlikely to speed up the run."""
    sync = config.semi_sync
    islands = max(sync.num_islands, len(config.islands))
    if sync.traits.outer_loop and islands > 1 and sync.sync_every >= LONG_INTERVAL:
        yield Finding(
            f"semi_sync.sync_every = {sync.sync_every}: added sites may not speed up this run; with a sync every "
            f"{LONG_INTERVAL} steps, three islands trained a small model no faster than the largest one alone",
            "use 20, or the shortest interval that `plan` finds for your links "
            "(see docs/guides/methods.md#settings-to-start-with)",
            severity="note",
        )


def _tuning_notes(config: SemiSyncConfig) -> Iterator[Finding]:
    """Warn about too much outer momentum or too high a rate. The evidence covers outer SGD on the mean and on RDA."""
    outer = config.outer
    traits = config.traits
    if outer.adaptive and config.merge.method == "rda":
        yield Finding(
            'semi_sync.merge.method = "rda" raised a small model\'s held-out loss under semi_sync.outer.adaptive',
            'use "mean" (see docs/guides/outer-step.md#the-adaptive-outer-step)',
            severity="note",
        )
        return
    if outer.adaptive and outer.momentum > ADAPTIVE_MOMENTUM:
        yield Finding(
            f"semi_sync.outer.momentum = {outer.momentum:g} is high for semi_sync.outer.adaptive, which raises it "
            "further for several islands",
            "remove it and semi_sync.outer.lr to get the adaptive outer step's defaults "
            "(see docs/guides/outer-step.md#the-adaptive-outer-step)",
            severity="note",
        )
        return
    if not traits.outer_loop or traits.plain_average or config.num_islands == 1:
        return
    studied = outer.name == "sgd" and config.merge.method == "mean" and outer.lr >= STUDIED_LR
    harmful = [*HARMFUL_MOMENTUM] if studied else []
    if outer.name == "sgd" and config.merge.method in ("mean", "rda") and not traits.gossip:
        harmful.append(HARMFUL_AT_LOW_LR)
    if any(config.sync_every <= h and outer.momentum >= m for h, m in harmful):
        yield Finding(
            f"semi_sync.outer.momentum = {outer.momentum:g} is high for semi_sync.sync_every = {config.sync_every}: "
            "such settings raised a small model's held-out loss",
            "try 0.5 with semi_sync.outer.lr = 0.7, "
            "or sync less often (see docs/guides/methods.md#settings-to-start-with)",
            severity="note",
        )
    elif studied and traits.gossip and config.gossip.mix2 == "none" and outer.momentum >= GOSSIP_MOMENTUM:
        yield Finding(
            f'semi_sync.outer.lr = {outer.lr:g} is high for semi_sync.gossip.mix2 = "none": '
            "such settings raised a small model's held-out loss",
            "try 0.5 (see docs/guides/methods.md#settings-to-start-with)",
            severity="note",
        )


def _held_out_warnings(config: RunConfig) -> list[Finding]:
    """Return a warning if an island validates on its training.dataset, and if the islands' samples differ."""
    found = []
    for own in island_configs(config):
        training = own.training
        validation = own.validation
        if not validation.enable:
            continue
        paths = {path and os.path.realpath(path) for path in (training.dataset_path, validation.dataset_path)}
        # The user's own loader may tell its two sets apart by another field.
        is_known = is_dataset(training.dataset) or training.dataset_path
        if is_known and not own.data.sources and training.dataset == validation.dataset and len(paths) == 1:
            found.append(
                Finding(
                    f'validation.dataset: "{training.dataset}" is also training.dataset, {NOT_HELD_OUT}',
                    HOLD_OUT,
                )
            )
    return [*dict.fromkeys(found), *_different_samples(config)]


def _different_samples(config: RunConfig) -> Iterator[Finding]:
    """Compare the islands' tables. Paths differ between sites, so `status` compares the data itself."""
    sizes = {}
    data = set()
    own_sources = set()
    for table, own in zip(config.islands, island_configs(config), strict=False):
        validation = own.validation
        degrees = own.parallelism
        if not validation.enable:
            continue
        ranks = table.nodes * (table.ranks or 1)
        copies = degrees.tensor_parallel_degree * degrees.pipeline_parallel_degree
        copies *= degrees.context_parallel_degree
        readers = max(1, ranks // copies)
        batches = max(0, validation.steps) * own.training.local_batch_size * readers
        sizes[table.id] = validation.sequences or batches or "all"
        data.add((validation.dataset, bool(validation.dataset_path)))
        if not (own.data.shared or _names_validation_data(own)):
            own_sources.add(frozenset(os.path.basename(os.path.normpath(s.path)) for s in own.data.sources))
    consequence = "so their held-out losses are not comparable"
    if len(data) > 1 or (config.data.held_out and len(own_sources) > 1):
        yield Finding(
            f"validation.dataset_path: the islands validate on different data, {consequence}",
            "give all of them the same corpus",
        )
    elif len(set(sizes.values())) > 1:
        listed = ", ".join(f"island {island}: {size}" for island, size in sizes.items())
        yield Finding(
            f"validation.sequences: the islands validate on different numbers of sequences ({listed}), {consequence}",
            "set it for the whole run, instead of validation.steps",
        )


def placeholder_warnings(config: RunConfig) -> Iterator[Finding]:
    """Yield a warning for each placeholder in one island's settings. A job would notice most only after its queue."""
    spools = [mirror.remote for mirror in config.hub.mirrors]
    for key, values, pattern, wanted in (
        ("lighthouse.address", [config.lighthouse.address], _HOST, "the Lighthouse's host"),
        ("transport.urls", config.transport.urls, _HOST, "the hub's host"),
        ("slurm.account", [config.slurm.account], _ACCOUNT, "your account at each site"),
        ("transport.dir", [config.transport.dir], _FOLDER, "a folder at the site"),
        ("hub.mirrors", spools, _FOLDER, "a folder at the site"),
    ):
        for found in filter(None, map(pattern.search, values)):
            yield Finding(f"{key}: {found[0]} is a placeholder", f"replace it with {wanted}")
