"""Remarks on a valid configuration: settings that do not do what one might think."""

from collections.abc import Callable, Mapping

from torchtitan_diloco.config.resolved import written_keys
from torchtitan_diloco.config.schema.catalog import base_values, flavor_shape
from torchtitan_diloco.config.schema.fields import get, keys
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.shape import custom_keys
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.config.validation.budget import budget_warnings
from torchtitan_diloco.config.validation.codec import codec_notes
from torchtitan_diloco.config.validation.cuda_graphs import graphs_off_note
from torchtitan_diloco.config.validation.errors import COMMAND_LINE, DEFAULTS
from torchtitan_diloco.config.validation.held_out import held_out_warnings
from torchtitan_diloco.config.validation.idle_switches import idle_switches, may_have_experts
from torchtitan_diloco.config.validation.outer_step import merging_notes
from torchtitan_diloco.config.validation.timeouts import membership_notes, quorum_notes
from torchtitan_diloco.config.validation.tuning import interval_notes, tuning_notes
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

_USELESS: tuple[tuple[str, tuple[str, ...], Callable[..., bool], str], ...] = (
    (
        "semi_sync.outer.min_lr_factor",
        ("semi_sync.outer.schedule",),
        lambda factor, schedule: schedule == "constant",
        '{0}: has no effect with semi_sync.outer.schedule = "{1}"',
    ),
    (
        "semi_sync.fragment_by",
        ("semi_sync.module_fqns_per_fragment",),
        lambda by, lists: bool(lists),
        "{0}: has no effect with semi_sync.module_fqns_per_fragment, which defines the fragments",
    ),
)
"""(key, others, when it has no effect, the note)."""

_OF_ITS_LOADER = (
    "training.dataset",
    "training.dataset_path",
    *(key for key in keys() if key.startswith("training.dataloader.")),
)


def _expert_notes(config: RunConfig) -> list[Finding]:
    model = config.model
    if not model.expert_bias and may_have_experts(config):
        return [
            Finding(
                "model.expert_bias = false: no routing bias balances the load of the experts",
                "watch their load, or set it to true",
                severity="note",
            )
        ]
    shape = flavor_shape(model.name, model.flavor) if model.name in ("qwen3", "gpt_oss") else None
    if shape is None or not shape.experts or not config.job.require_hf_export:
        return []
    return [
        Finding(
            f"model.expert_bias: Hugging Face's {model.name} has no routing bias, so `export --format hf` will be refused",
            "set it to false to train without one",
            severity="note",
        )
    ]


def notes(config: RunConfig, origins: Mapping[str, str]) -> list[Finding]:
    """Return the warnings and notes for a configuration; ``origins`` as in `Resolved`."""
    return [*setting_notes(config, origins), *held_out_warnings(config), *budget_warnings(config)]


def setting_notes(config: RunConfig, origins: Mapping[str, str]) -> list[Finding]:
    """Return those `notes` that follow from one island's settings alone."""
    c = config
    found = []
    if c.training.dtype == "bfloat16":
        found.append(
            Finding(
                'training.dtype = "bfloat16": updates that are small relative to a weight are rounded away, and the '
                "weights of norm layers may never change",
                '"float32" with training.mixed_precision_param = "bfloat16" '
                "computes as fast and keeps those updates",
            )
        )
    if c.training.tokens and origins["training.steps"] == COMMAND_LINE != origins["training.tokens"]:
        found.append(
            Finding(
                f"training.steps only sets the learning-rate schedule, and the run ends after training.tokens "
                f"({c.training.tokens:,})",
                f"for a run of {c.training.steps} steps, add --training.tokens none",
            )
        )
    total = c.lr_scheduler.total_steps or c.training.steps
    if c.lr_scheduler.warmup_steps >= total:
        found.append(
            Finding(
                f"lr_scheduler.warmup_steps ({c.lr_scheduler.warmup_steps}) covers all {total} steps: TorchTitan "
                f"shortens the warm-up to {total} and the learning rate never decays",
                "lower it",
            )
        )
    of_user = written_keys(c, origins)
    written = [key for key in _OF_ITS_LOADER if key in of_user]
    if c.data.sources and written:
        found.append(
            Finding(
                f"{' and '.join(written)}: not used, because [[data.sources]] is given; its loader reads in "
                "the trainer's own process",
                "remove what is not used",
            )
        )
    if c.data.sources and c.validation.enable and not (c.data.held_out or c.validation.dataset_path):
        found.append(
            Finding(
                f'validation.dataset = "{c.validation.dataset}" is read by TorchTitan\'s own loader, which may download it',
                "to validate on your own data, set data.held_out or validation.dataset_path",
                severity="note",
            )
        )
    # [[data.sources]] cannot hold conversations, and would replace the loader of the user's function.
    if not (c.data.sources or c.training.dataset == "chat" or is_user_base(c.job.base)):
        found.append(
            Finding(
                f'training.dataset = "{c.training.dataset}" is read by TorchTitan\'s own loader, which keeps no ledger '
                "of the samples that were trained on",
                "use [[data.sources]] to get one",
                severity="note",
            )
        )
    if c.job.base:
        base = base_values(c)
        changed = [key for key in _MODEL_OF_BASE if get(c, key) != base[key]]
        changed += [f"model.{key}" for key in custom_keys(c.model)]
        if changed or c.model.converters:
            found.append(
                Finding(
                    f'job.base = "{c.job.base}" is of another model (see '
                    f"{', '.join(changed or ['model.converters'])}): its attention, conversions and loss are not used, "
                    "but its other settings and a loss class of your own apply",
                    "choose a base of this model to use them",
                    severity="note",
                )
            )
    if c.semi_sync.method in _OUTER_IS_NOT_USED and any(
        origin not in DEFAULTS for k, origin in origins.items() if k.startswith("semi_sync.outer.")
    ):
        found.append(
            Finding(
                f'semi_sync.method = "{c.semi_sync.method}": [semi_sync.outer] is not used, because '
                + _OUTER_IS_NOT_USED[c.semi_sync.method],
                "remove that table",
                key="semi_sync.outer",
            )
        )
    if note := graphs_off_note(c):
        found.append(Finding(note, "set training.disable_cuda_graphs = true"))
    if c.semi_sync.traits.per_step:
        if c.semi_sync.merge.weight != "equal" and origins["semi_sync.merge.weight"] not in DEFAULTS:
            found.append(
                Finding(
                    'semi_sync.merge.weight: has no effect with semi_sync.method = "sync", where all islands have equal '
                    "weight",
                    "remove it",
                )
            )
        found += [
            Finding(
                f'{key}: has no effect with semi_sync.method = "sync", which exchanges no deltas', "remove it"
            )
            for key, origin in origins.items()
            if "semi_sync.guard." in key and origin not in DEFAULTS
        ]
        if any(key.startswith("islands[") and key.endswith(".semi_sync.sync_every") for key in origins):
            found.append(
                Finding(
                    '[[islands]] semi_sync.sync_every: has no effect with semi_sync.method = "sync", which '
                    "averages in every step",
                    "remove it",
                    key="semi_sync.sync_every",
                )
            )
        elif c.island.own_sync_every is not None:
            found.append(
                Finding(
                    'island.own_sync_every: has no effect with semi_sync.method = "sync", which averages in every step',
                    "remove it",
                )
            )
    elif (
        not (c.semi_sync.traits.standalone or c.training.tokens or c.training.cooldown_tokens)
        and c.semi_sync.sync_every > c.training.steps
    ):
        found.append(
            Finding(
                f"semi_sync.sync_every ({c.semi_sync.sync_every}) is more than training.steps ({c.training.steps}): "
                "the islands exchange only once, at the last step",
                "lower it",
            )
        )
    if c.semi_sync.traits.has_slots:
        found += [
            Finding(note.format(key, *(get(c, k) for k in also)), "remove it")
            for key, also, useless, note in _USELESS
            if origins[key] not in DEFAULTS and useless(get(c, key), *(get(c, k) for k in also))
        ]
    if c.semi_sync.traits.standalone and c.semi_sync.num_islands > 1:
        found.append(
            Finding(
                f'semi_sync.method = "none": the {c.semi_sync.num_islands} islands train on their own',
                'use "diloco" to train one model',
                severity="note",
            )
        )
    if c.semi_sync.traits.standalone:
        found += [
            Finding(
                f'{key}: has no effect with semi_sync.method = "none", which exchanges nothing', "remove it"
            )
            for key, origin in origins.items()
            if key.startswith("semi_sync.")
            and not key.startswith(_WITHOUT_EXCHANGE)
            and origin not in DEFAULTS
        ]
    fixed_shards = c.semi_sync.fragments > 1 or c.semi_sync.overlap or c.semi_sync.traits.hub_clock
    if c.data.sources and not c.data.shared and fixed_shards and c.data.assignment != "elastic":
        found.append(
            Finding(
                'data.shared = false: with semi_sync.fragments above 1, an overlap or method "decoupled", shards are '
                f"never reassigned, so an island reads only one shard in {c.semi_sync.num_islands} "
                "(semi_sync.num_islands), even of a source that no other island has",
                'set data.assignment = "elastic" to read all shards',
            )
        )
    found += membership_notes(c)
    found += quorum_notes(c, of_user)
    if c.checkpoint.enable and 0 < c.milestones.interval < c.checkpoint.interval:
        found.append(
            Finding(
                f"milestones.interval ({c.milestones.interval}) is less than checkpoint.interval ({c.checkpoint.interval}): "
                "an island keeps at most one milestone for each checkpoint",
                "raise it",
            )
        )
    if not c.milestones.interval and origins["milestones.keep"] not in DEFAULTS:
        found.append(Finding("milestones.keep: has no effect without milestones.interval", "remove it"))
    if c.milestones.command and not c.hub_holds_model and c.milestones.island not in c.island_ids:
        found.append(
            Finding(
                f"milestones.command: island {c.milestones.island} is to run it, but is not one of this file's islands",
                "set milestones.island",
            )
        )
    if c.alerts.has_receiver and (c.semi_sync.traits.standalone or not c.transport.traits.uses_hub):
        found.append(
            Finding(
                "[alerts]: this run has no hub, so alerts are sent only if `run` starts it",
                "use a hub to get alerts from a cluster",
                key="alerts",
                severity="note",
            )
        )
    if c.alerts.ping_file and (c.semi_sync.traits.standalone or not c.transport.traits.uses_hub):
        found.append(
            Finding(
                "alerts.ping_file: has no effect unless `hub serve` reads this file",
                "set it in the hub's file",
                severity="note",
            )
        )
    found += idle_switches(c, of_user)
    found += _expert_notes(c)
    found += merging_notes(c)
    if (
        c.semi_sync.keep_pace
        and c.semi_sync.apply == "overwrite"
        and origins["semi_sync.apply"] not in DEFAULTS
    ):
        found.append(
            Finding(
                'semi_sync.apply = "overwrite": has no effect, because semi_sync.keep_pace rebases',
                "remove it",
            )
        )
    found += codec_notes(c)
    found += tuning_notes(c.semi_sync)
    found += interval_notes(c)
    if not c.checkpoint.enable:
        found.append(
            Finding(
                "checkpoint.enable = false: a stopped run cannot be continued, and the trained model is not saved",
                "set checkpoint.enable = true",
            )
        )
    elif c.checkpoint.last_save_model_only:
        found.append(
            Finding(
                "checkpoint.last_save_model_only = true: a finished run cannot be continued from its last checkpoint",
                "set it to false if you may train further",
                severity="note",
            )
        )
    return found
