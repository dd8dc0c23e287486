"""From our configuration to TorchTitan's. `config.validation.titan` lists what has no counterpart."""

from dataclasses import fields, replace
from typing import Any

from torchtitan.components.data.text_datasets import DATASETS
from torchtitan.components.optim import LRSchedulersContainer, OptimizersContainer
from torchtitan.config.configs import CommConfig, DebugConfig
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.distributed.activation_remat import ActivationRematConfig, FullActivationRematConfig
from torchtitan.models.common.attention import VarlenInnerAttention
from torchtitan.observability.profiler import Profiler
from torchtitan.tools.garbage_collector import GarbageCollector

from torchtitan_diloco.config.schema import run
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.data.reading.chat import chat_file
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan import inner_optim
from torchtitan_diloco.titan.bases import BALANCERS, remat_mode, values_of
from torchtitan_diloco.titan.checkpoint.stored_format import CheckpointManager
from torchtitan_diloco.titan.engine import MetricsProcessor, TrainingConfig, Validator
from torchtitan_diloco.titan.installed import settings
from torchtitan_diloco.titan.loaders.grain_loader import chat_loader, datasets_of, map_datasets, text_loader
from torchtitan_diloco.titan.model.flavors import apply_settings, configs_in
from torchtitan_diloco.titan.optimizers import GroupedOptimizers, container_options
from torchtitan_diloco.titan.own_code.classes import beneath, class_of, is_own, overridden, reads_own_data
from torchtitan_diloco.titan.sections import (
    adam_arguments,
    changed_keys,
    from_section,
    initial_load,
    kept_class,
    optimizer_changes,
    refused_by_torchtitan,
    require_dataset,
    require_one_group,
)
from torchtitan_diloco.util.versions import needs_03


def fill_fields(
    cls: type, c: run.RunConfig, base: Any, classes: dict[str, Any], given: dict[str, Any]
) -> None:
    """Add the missing fields of the trainer's config ``cls`` to ``given``. Raises UserError.

    With the user's own ``base``, each component starts from that of the base, and keeps its class.
    """
    t, p = c.training, c.parallelism
    own = base if is_user_base(c.job.base) else None  # a built-in base has the values of 0.3
    before = values_of(base) if base else {}

    def fill(name: str, component: type, section: Any, **other: Any) -> None:
        if name not in given:
            start = getattr(own and own.optim if name in ("optimizer", "lr_scheduler") else own, name, None)
            with refused_by_torchtitan(name):
                other |= settings.moved_fields(name, c, own)
                if t.disable_cuda_graphs:
                    other |= {key: False for key in settings.GRAPH_OPTIONS if getattr(start, key, False)}
                given[name] = from_section(kept_class(component, start), section, start, **other)

    rows = p.pipeline_parallel_microbatch_size if p.pipeline_parallel_degree > 1 else t.local_batch_size
    spec = given.pop("model_spec")
    apply_settings(spec.model, c, rows * t.seq_len)
    given["model"] = spec.model
    if "model_name" in {f.name for f in fields(cls)}:
        given |= {"model_name": spec.name, "model_flavor": spec.flavor}
    if "checkpoint" in given:
        given["checkpointer"] = given.pop("checkpoint")
    given.setdefault("create_seed_checkpoint", c.checkpoint.create_seed_checkpoint)
    given.setdefault("activation_remat", _activation_remat(c.activation_checkpoint, own))
    fill(
        "training",
        TrainingConfig,
        t,
        num_tokens_per_microbatch_per_dp_rank=rows * t.seq_len,
        num_tokens_per_train_step=max(-1, t.global_batch_size * t.seq_len),
    )
    for name, component in settings.ADDED_COMPONENTS.items():
        fill(name, component, None)
    fill("garbage_collector", GarbageCollector, t, debug=t.gc_debug)
    balancer = BALANCERS.get(p.context_parallel_load_balancer)
    balancer = balancer and balancer.Config()
    if own and not changed_keys(c, before, "parallelism", ["context_parallel_load_balancer"]):
        balancer = own.parallelism.context_parallel_load_balancer
    microbatches = t.local_batch_size // rows
    if own and p.pipeline_parallel_degree == 1:  # it has no effect
        microbatches = own.parallelism.num_pp_microbatches
    scope = (own and own.parallelism.fsdp_symm_mem_scope) or "all"
    fill(
        "parallelism",
        ParallelismConfig,
        p,
        num_pp_microbatches=microbatches,
        pipeline_parallel_module_fqns_per_model_part=p.module_fqns_per_model_part,
        fsdp_symm_mem_scope=scope if p.enable_fsdp_symm_mem else None,
        context_parallel_load_balancer=balancer,
    )
    backend = "fake" if c.comm.mode == "fake_backend" else "default"
    if own and not changed_keys(c, before, "comm", ["mode"]):
        backend = own.comm.backend
    fill("comm", CommConfig, c.comm, backend=backend)
    fill("metrics", classes["metrics"] or MetricsProcessor, c.metrics)
    fill("profiler", Profiler, c.profiling)
    loading = initial_load(c.checkpoint, keeps=bool(own and own.checkpointer))
    fill("checkpointer", classes["checkpoint"] or CheckpointManager, c.checkpoint, **loading)
    fill(
        "debug",
        DebugConfig,
        c.debug,
        print_config=c.job.print_config,
        save_config_file=c.job.save_config_file,
    )
    if t.enable_cpu_offload and "dp_shard" not in given["debug"].distinct_seed_mesh_axes:
        given["debug"].distinct_seed_mesh_axes.append("dp_shard")
    adam = GroupedOptimizers if c.optimizer.param_groups else OptimizersContainer
    is_muon = c.optimizer.name == "Muon" != before.get("optimizer.name")
    container = inner_optim.MuonOptimizers if is_muon else adam
    groups = _optimizers(c, base, before)
    section = c.optimizer if own and is_own(own.optim.optimizer) else None
    fill("optimizer", container, section, optimizers=groups, **container_options(c, container, len(groups)))
    fill("lr_scheduler", LRSchedulersContainer, c.lr_scheduler)
    update = inner_optim.Optim.Config
    if own and "_update" in overridden(class_of(own.optim)):  # ours replaces the update, so it goes beneath
        theirs: Any = type(own.optim)
        update = beneath(update, theirs)
    fill("optim", update, t, optimizer=given.pop("optimizer"), lr_scheduler=given.pop("lr_scheduler"))
    if "dataloader" not in given:
        given["dataloader"] = _loader(c, t, base and base.dataloader, keep=not t.dataset)
    loaders = {}
    if not (own and own.validator and reads_own_data(own.validator)):
        start = own and own.validator and own.validator.dataloader
        v = c.validation if c.validation.enable else run.ValidationConfig()
        loaders["dataloader"] = _loader(c, v, start, keep=v.dataset in ("", run.ValidationConfig().dataset))
    fill("validator", classes["validator"] or Validator, c.validation, **loaders)
    given["dataloader"].num_mtp_layers = len(getattr(spec.model, "mtp_layers", None) or ())
    graphs = not t.disable_cuda_graphs and settings.graphs_supported()
    if graphs and configs_in(spec, VarlenInnerAttention) and not given["dataloader"].max_num_documents:
        raise UserError(
            needs_03("training.disable_cuda_graphs = false with varlen attention", "set it to true")
        )


def _optimizers(config: run.RunConfig, base: Any, before: dict[str, Any]) -> list[Any]:
    o = config.optimizer
    groups: list[Any] = base.optim.optimizer.optimizers if base else []
    parts = [base.optim.optimizer, *groups[-1:]] if base else []
    # Like a user's, TorchTitan's other optimizers need not have Adam's arguments.
    is_adam = not groups or before["optimizer.name"] in ("Adam", "AdamW")
    own = next((class_of(part).__name__ for part in reversed(parts) if is_own(part) or not is_adam), "")
    places = {f.name for part in parts for f in fields(part)}
    changes = optimizer_changes(config, before, own, places)
    if changes:
        require_one_group(config, len(groups))
    is_new = not own and (not groups or "name" in changes)
    if is_new:
        groups = [inner_optim.group_config(o)]
    elif changes and groups:
        changed = adam_arguments(o, changes, getattr(groups[0], "betas", ()))
        groups = [replace(groups[0], **{k: v for k, v in changed.items() if hasattr(groups[0], k)})]
    if (
        is_new
        or not is_user_base(config.job.base)
        or changed_keys(config, before, "optimizer", ["implementation"])
    ):
        for group in groups:
            inner_optim.set_implementation(group, o.implementation)
    return groups


def _activation_remat(section: run.ActivationCheckpointConfig, own: Any) -> Any:
    if section.mode == "none":
        return None
    if own and remat_mode(own.activation_remat) == section.mode:
        policy = own.activation_remat
    elif section.mode == "full":
        policy = FullActivationRematConfig()
    else:
        # 0.3 recomputes every second matrix product. TorchTitan's default would now save all those of a dense model.
        policy = ActivationRematConfig(save_regions=["*"], recompute_regions=["*w13.*"])
    return replace(policy, determinism_check=section.determinism_check)


def _loader(
    config: run.RunConfig, section: run.TrainingConfig | run.ValidationConfig, start: Any, keep: bool
) -> Any:
    """Configure the named dataset, or ``keep`` the loader of job.base."""
    if file := chat_file(section):
        return chat_loader(file, config)
    path = section.dataset_path
    if not (start and keep):
        dataset = section.dataset or type(section)().dataset
        require_dataset("training" if section is config.training else "validation", dataset, DATASETS)
        return text_loader(dataset, path)
    if not path:
        return start
    if [hasattr(dataset.source, "path") for dataset in datasets_of(start)] != [True]:
        raise UserError(
            f'dataset_path = "{path}": the loader of job.base has no single path to replace; set dataset too'
        )
    return map_datasets(start, lambda dataset: replace(dataset, source=replace(dataset.source, path=path)))
