"""What `branch` does with each key of its run's file. A new key must be listed here, or a test fails.

A key may be inherited only if the branch, with the same value, writes to nothing that the run writes to.
"""

from collections.abc import Mapping
from enum import Enum, auto


class Treatment(Enum):
    INHERIT = auto()
    """The branch has the run's value."""
    DERIVE = auto()
    """`branch` computes the value from the run's file, the origin and its own options. It may be the run's."""
    LEAVE_OUT = auto()
    """The branch has the default."""


OUTSIDE_DESTINATIONS = {
    "milestones.command": "it could replace what the run has published",
    "job.callbacks": "they could replace what they have written for the run",
    "alerts.ping_file": "its pings would hide an outage of the run",
}
"""The keys that are left out because only the user knows where they write, each with the harm of inheriting it."""

# Each of the following maps a section, or an array of tables, to the names of keys in it.

_OF_ONE_START = {
    "job": "description",
    "checkpoint": "load allow_missing initial_load_amendments initial_load_ignore allow_changes initial_load_in_hf "
    "initial_load_in_hf_quantized load_step exclude_from_loading",
    "data": "origin_seq_len origin_positions",
    "island": "amend",
    "semi_sync.decoupled": "replay",
    "walltime": "end",
}
"""These say how the run has begun or resumed, so they are left out too."""

_DERIVED = {
    "job": "name save_config_file",
    "model": "max_seq_len",
    "training": "local_batch_size global_batch_size seq_len steps tokens cooldown_tokens",
    "optimizer": "lr",
    "lr_scheduler": "warmup_steps total_steps decay_ratio min_lr_factor",
    "comm": "save_traces_folder",
    "checkpoint": "folder initial_load_path initial_load_model_only initial_load_mixture",
    "metrics": "save_tb_folder",
    "profiling": "save_traces_folder save_memory_snapshot_folder",
    "validation": "sequences",
    "data": "temperature sources",
    "data.sources": "weight held_out_weight seq_len",
    "": "stages",
    "stages": "weights",
    "island": "port",
    "lighthouse": "address",
    "transport": "urls dir",
    "semi_sync.outer": "fade_ratio",
    "hub": "bind dir spools mirrors worker_port",
    "hub.mirrors": "remote dir",
    "slurm": "directives publish_directives prepare_directives",
}

_INHERITED = {
    "job": "edition base dump_folder print_config require_hf_export",
    "model": "name flavor flavor_version hf_assets_path hf_assets_repo vocab_size n_layers hf_config hf_fields "
    "hf_behavior dim n_heads n_kv_heads head_dim ffn_dim rope_theta rope_scaling norm_eps tie_embeddings "
    "expert_bias freeze converters",
    "training": "dataset dataset_path chat_encoding max_norm enable_cpu_offload disable_cuda_graphs dtype "
    "mixed_precision_param mixed_precision_reduce gc_freq gc_debug",
    "training.dataloader": "num_workers persistent_workers pin_memory prefetch_factor",
    "optimizer": "name beta1 beta2 eps weight_decay implementation param_groups",
    "optimizer.param_groups": "pattern lr_factor beta1 beta2 eps weight_decay",
    "lr_scheduler": "decay_type",
    "parallelism": "data_parallel_replicate_degree data_parallel_shard_degree fsdp_reshard_after_forward "
    "enable_fsdp_symm_mem tensor_parallel_degree enable_sequence_parallel enable_async_tensor_parallel "
    "pipeline_parallel_degree module_fqns_per_model_part pipeline_parallel_first_stage_less_layers "
    "pipeline_parallel_last_stage_less_layers pipeline_parallel_layers_per_stage "
    "pipeline_parallel_schedule pipeline_parallel_schedule_csv pipeline_parallel_microbatch_size "
    "context_parallel_degree context_parallel_load_balancer context_parallel_ptrr_mask_key "
    "expert_parallel_degree expert_parallel_comm_backend spmd_backend",
    "activation_checkpoint": "mode per_op_sac_force_recompute_mm_shapes_by_fqns memory_budget "
    "visualize_memory_budget_pareto preserve_rng_state determinism_check debug",
    "compile": "enable components backend",
    "comm": "init_timeout_seconds train_timeout_seconds trace_buf_size save_traces_file_prefix mode",
    "quantize.linear.float8": "recipe_name filter_fqns emulate",
    "quantize.linear.mx": "fqns",
    "quantize.grouped_mm.mx": "recipe_name pad_multiple",
    "checkpoint": "enable interval slow_save_s last_save_model_only last_save_in_hf export_dtype async_mode keep_latest_k "
    "enable_first_step_checkpoint create_seed_checkpoint load_only",
    "metrics": "log_freq enable_tensorboard disable_color_printing save_for_all_ranks enable_wandb",
    "profiling": "enable_profiling profile_freq profiler_active profiler_warmup profiler_repeat profiler_skip_first "
    "profiler_skip_first_wait enable_memory_snapshot memory_snapshot_freq memory_snapshot_max_entries",
    "validation": "enable dataset dataset_path freq steps",
    "validation.dataloader": "num_workers persistent_workers pin_memory prefetch_factor",
    "debug": "seed deterministic deterministic_warn_only moe_force_load_balance detect_anomaly spmd_typechecking "
    "enable_structured_logging structured_logs_mb pace_step_seconds emulate_bfloat16 dump_sends inject_faults",
    "loss": "z_loss num_chunks",
    "data": "seed shards assignment mixing max_epochs shared loader_ranks held_out held_out_from share",
    "data.sources": "path name prepare_from exclude text_key format bos present divided share",
    "stages": "at_tokens lr_scale sync_every batch_scale",
    "island": "id name advertise own_sync_every gateways rewarm_steps exchange_frozen buffers stuck_after_s "
    "offline_timeout_s unmerged_timeout_s found_after_s",
    "lighthouse": "heartbeat_interval_s heartbeat_timeout_s join_timeout_s quorum_interval_s patience_s first_island "
    "overtake",
    "transport": "kind exchange_timeout_s all_reduce max_rate streams ca_file token_file",
    "semi_sync": "method sync_every fragments fragment_by module_fqns_per_fragment overlap mix_alpha max_failed_slots "
    "num_islands found apply keep_pace",
    "semi_sync.outer": "name lr momentum nesterov adaptive schedule min_lr_factor beta2 eps weight_decay",
    "semi_sync.merge": "method weight rules ties_density dare_drop iso_c_block device consensus",
    "semi_sync.merge.rules": "match method lr_factor",
    "semi_sync.codec": "wire error_feedback error_decay rounding block density result result_feedback",
    "semi_sync.optimizer_state": "exp_avg exp_avg_sq wire",
    "semi_sync.guard": "mode threshold max_rejections loss_rise skip_bad_steps",
    "semi_sync.decoupled": "quorum grace staleness_discount max_staleness apply",
    "semi_sync.gossip": "mix1 mix2 mix2_subset mix2_fraction js_probe_every js_threshold wait_s",
    "hub": "cert key tokens save_every save_interval_s write_backlog_mb heartbeat_timeout_s hang_timeout_s "
    "freeze_timeout_s wait_s max_stretch result_log_size spool_timeout_s relay_quota_mb relay_expiry_s workers "
    "worker_urls worker_secret",
    "hub.mirrors": "island every_s bwlimit rsh",
    "milestones": "interval tokens keep export island timeout_s",
    "alerts": "webhook_file ping_interval_s command ignore timeout_s queue_s startup_s",
    "walltime": "minutes margin_s slack_s",
    "slurm": "account partition qos time nodes ranks setup image python tries restarts min_nodes backfill time_min "
    "keep_compile_cache requeue",
    "": "islands",
    "islands": "id name site nodes ranks",
}


def _dotted(by_section: Mapping[str, str]) -> list[str]:
    return [
        f"{section}.{name}".lstrip(".") for section, names in by_section.items() for name in names.split()
    ]


KEYS = {
    Treatment.INHERIT: _dotted(_INHERITED),
    Treatment.DERIVE: _dotted(_DERIVED),
    Treatment.LEAVE_OUT: [*_dotted(_OF_ONE_START), *OUTSIDE_DESTINATIONS],
}
"""The dotted keys that get each treatment, in the shared settings and in every [[islands]] table.

The options of a plug-in are inherited.
"""
