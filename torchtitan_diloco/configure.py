"""Build the trainer's configuration from a validated TOML."""

import logging
import os
from contextlib import suppress
from copy import deepcopy
from dataclasses import asdict, fields
from typing import Any

from torchtitan_diloco.config.hf_config import chosen_rope
from torchtitan_diloco.config.load import Resolved
from torchtitan_diloco.config.resolved import drop_unwritable
from torchtitan_diloco.config.run_defaults import DefaultsSource, RunDefaults
from torchtitan_diloco.config.schema.catalog import base_values
from torchtitan_diloco.config.schema.fields import as_data
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.config.stages import written_plan
from torchtitan_diloco.config.state_size import checkpoint_size
from torchtitan_diloco.config.stored_defaults import resumed_checkpoint, resumed_record
from torchtitan_diloco.config.validation.titan import graphs_off_note, require_supported
from torchtitan_diloco.data.reading.checks import document_warnings
from torchtitan_diloco.data.reading.file_mixture import origin_progress
from torchtitan_diloco.errors import Absent, Finding, UserError
from torchtitan_diloco.island.accelerator import require_allocated_gpus
from torchtitan_diloco.outer.samples import assignment
from torchtitan_diloco.outer.spec import TITAN_SERIES
from torchtitan_diloco.store.migrations.settings import RECORDED_DEFAULTS
from torchtitan_diloco.store.model_record import BOS, CORPORA, LONGEST_SEQUENCE, ORIGIN_PROGRESS
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.titan.generate_catalog import without_hardware
from torchtitan_diloco.titan.model.spec import island_base, run_model
from torchtitan_diloco.titan.own_code.classes import class_of
from torchtitan_diloco.util.versions import SERIES, TITAN_03

logger = logging.getLogger(__name__)


def trainer_config(resolved: Resolved, *, quiet: bool = False) -> Any:
    """Return the island's ``DiLoCoTrainer.Config``. Imports TorchTitan, which takes seconds.

    Rank 0 warns about CUDA graphs and the corpora's documents. A caller that prints all findings passes ``quiet``.

    Raises UserError for problems only detectable at startup: missing data or tokenizer, an unknown model, or a setting that
    the device does not support.
    """
    config = _island_settings(resolved, quiet)
    from torchtitan_diloco.config.validation.consistency import (
        agreement,
        inner_settings,
        lockstep_agreement,
    )
    from torchtitan_diloco.data.reading.chat import chat_file
    from torchtitan_diloco.data.reading.samples import held_out_placement
    from torchtitan_diloco.data.site.facts import described_corpora
    from torchtitan_diloco.outer.spec import CHAT_ENCODING, HELD_OUT_FROM
    from torchtitan_diloco.titan.loaders.dataloader import CorpusDataLoader, HeldOutLoader
    from torchtitan_diloco.titan.loaders.first_rank import rank_0_first
    from torchtitan_diloco.trainer import DiLoCoTrainer

    cooldown = config.training.cooldown_tokens
    is_chat = not config.data.sources and chat_file(config.training) is not None
    shared = agreement(config)
    if is_chat:
        shared[CHAT_ENCODING] = config.training.chat_encoding
    if config.semi_sync.traits.per_step:
        shared |= lockstep_agreement(config)
        shared[TITAN_SERIES] = SERIES
    base = island_base(config)
    spec = run_model(config, base=base)
    replaced: dict[str, Any] = {"model_spec": spec}
    corpora: dict[str, Any] = {}
    if config.data.sources:
        corpora = _open_corpora(config)
        for warning in document_warnings(config) if _warns(quiet) else ():
            logger.warning("%s", warning)
        placement = held_out_placement(config)
        if config.data.held_out:
            shared[HELD_OUT_FROM] = placement.where
        shared |= described_corpora(config, corpora)
        replaced["dataloader"] = CorpusDataLoader.Config(
            sources=config.data.sources,
            seed=config.data.seed,
            shards=config.data.shards,
            mixes_by_lease=config.data.mixing == "by_lease",
            temperature=config.data.temperature,
            max_epochs=config.data.max_epochs,
            budget=config.training.tokens or 0,
            stages=written_plan(config),
            origin=origin_progress(config),
            held_out=config.data.held_out,
            held_out_from=placement,
            origin_positions=config.data.origin_positions or {},
            known=corpora,
            island_id=config.island.id,
            num_islands=config.semi_sync.num_islands,
            model_vocab_size=spec.model.vocab_size,
            vocab_size_is_written=config.model.vocab_size > 0,
        )
    ours = {f.name for f in fields(DiLoCoTrainer.Config)}
    sections = {
        name: getattr(config, name)
        for name in ("island", "lighthouse", "transport", "semi_sync", "milestones", "walltime")
        if name in ours
    }
    trainer = _translate(
        config,
        base=base,
        base_calls=config.base_calls,
        run_name=config.job.name,
        site=config.site_of(config.island.id),
        weights_at=resolved.weights_at,
        token_budget=config.training.tokens,
        cooldown_start=(config.training.tokens or 0) - cooldown if cooldown else 0,
        stage_plan=written_plan(config),
        freeze=config.model.freeze,
        shared_data=config.data.shared,
        loader_ranks=config.data.loader_ranks,
        pace_step_seconds=config.debug.pace_step_seconds,
        structured_logs_mb=config.debug.structured_logs_mb,
        emulate_bfloat16=config.debug.emulate_bfloat16,
        dump_sends=config.debug.dump_sends,
        inject_faults=config.debug.inject_faults,
        agreement=shared,
        inner_settings=inner_settings(config),
        written=tuple(sorted(resolved.written)),
        recorded_settings=_recorded(config, resolved.defaults, corpora),
        # Only an `IslandProcess` can read the file again, so no other caller's island asks for the run's defaults.
        defaults=resolved.defaults if resolved.defaults.source is DefaultsSource.RUN else RunDefaults(),
        chat_encoding=config.training.chat_encoding if is_chat else "",
        **sections,
        **replaced,
    )
    trainer.checkpoint.chosen_rope = chosen_rope(config.model)
    trainer.checkpoint.bytes_per_parameter = checkpoint_size(config, 1)
    if held_out := _held_out_set(config, trainer):
        held_out.bos = trainer.recorded_settings[BOS]
        held_out.known = corpora
        # Report a wrong corpus now, before the island joins the run.
        with rank_0_first(config.comm.init_timeout_seconds):
            held_out.open(trainer.hf_assets_path, config.training.seq_len, spec.model.vocab_size)
        trainer.validator.dataloader = HeldOutLoader.Config(data=held_out)
    if is_user_base(config.job.base):
        trainer.base_notes = tuple(finding.line for finding in _base_findings(config, trainer))
    return trainer


def record_changes(trainer: Any, resolved: Resolved) -> None:
    """Update what checkpoints record, after flags have changed a result of `trainer_config`. Raises UserError."""
    from torchtitan_diloco.config.validation.consistency import inner_settings
    from torchtitan_diloco.titan.own_code.checks import require_usable_parts

    config = _island_settings(resolved, quiet=True)
    corpora = _open_corpora(config) if config.data.sources else {}
    trainer.recorded_settings = _recorded(config, resolved.defaults, corpora)
    trainer.inner_settings = inner_settings(config)
    if is_user_base(config.job.base):
        require_usable_parts(config, trainer)


def _island_settings(resolved: Resolved, quiet: bool) -> RunConfig:
    """Return a copy of the settings, adapted to this machine and its TorchTitan. Raises UserError."""
    require_allocated_gpus()
    require_supported(resolved.config)
    cpu.install()
    from torchtitan_diloco.config.branches import with_cooldown
    from torchtitan_diloco.data.site.model_assets import require_same_assets
    from torchtitan_diloco.titan.checkpoint.model_check import check_outer_plugin
    from torchtitan_diloco.titan.own_code.checks import require_loader_parts

    require_loader_parts(resolved, resolved.config)
    config = with_cooldown(resolved.config)
    require_same_assets(config, compares_files=os.environ.get("RANK", "0") == "0")
    check_outer_plugin(config)
    config.model.flavor_version = _flavor_version(config)
    if not TITAN_03 and is_user_base(config.job.base) and "compile.enable" not in resolved.written:
        config.compile.enable &= cpu.accelerator_present()  # TorchTitan's flavors compile by default
    if note := graphs_off_note(config):
        if _warns(quiet):
            logger.warning("%s", note)
        config.training.disable_cuda_graphs = True
    return config


def _warns(quiet: bool) -> bool:
    return not quiet and os.environ.get("RANK", "0") == "0"


def _recorded(config: RunConfig, defaults: RunDefaults, corpora: dict[str, Any]) -> dict[str, Any]:
    """Return the settings that the island's checkpoints keep."""
    from torchtitan_diloco.data.reading.branches import longest_sequence

    settings = recorded_settings(config)
    settings |= {
        CORPORA: corpora,
        LONGEST_SEQUENCE: longest_sequence(config),
        RECORDED_DEFAULTS: defaults.values,
    }
    if (origin := origin_progress(config)).read:
        settings[ORIGIN_PROGRESS] = asdict(origin)
    record = resumed_record(config) if is_user_base(config.job.base) else None
    if first := record and record.settings.get(assignment.RECORDED_FIRST_SEQUENCE):
        settings[assignment.RECORDED_FIRST_SEQUENCE] = first
    return settings


def own_code_findings(config: RunConfig) -> list[Finding]:
    """Say what an island wraps, replaces or changes in the config of the user's function, without opening any data.

    Raises UserError if a setting cannot work with one of the function's components.
    """
    cpu.install()
    from torchtitan_diloco.data.reading.chat import chat_file
    from torchtitan_diloco.island.resume_rules import require_same_model
    from torchtitan_diloco.titan.loaders.dataloader import CorpusDataLoader, HeldOutLoader
    from torchtitan_diloco.titan.model.identity import architecture

    config = deepcopy(config)
    config.model.flavor_version = _flavor_version(config)
    config.training.disable_cuda_graphs |= bool(graphs_off_note(config))
    found = []
    for name in ("training", "validation"):
        if file := chat_file(section := getattr(config, name)):  # translating it would copy and read the file
            message = (
                f"{file.setting}: its conversations are read by the plug-in's loader, not by the function's"
            )
            found.append(Finding(message, severity="note"))
            section.dataset = base_values(config).get(f"{name}.dataset", "")
            section.dataset_path = None
    loaders = {"dataloader": CorpusDataLoader.Config()} if config.data.sources else {}
    # The files and the accelerator may exist only where the island runs.
    with without_hardware(), suppress(Absent):
        spec = run_model(config, converts=False)
        trainer = _translate(config, model_spec=spec, hf_assets_path=config.model.hf_assets_path, **loaders)
        if _held_out_set(config, trainer):
            trainer.validator.dataloader = HeldOutLoader.Config()
        found += _base_findings(config, trainer)
        if checkpoint := resumed_checkpoint(config):
            try:
                require_same_model(checkpoint[1].identity, architecture(spec), checkpoint[0])
            except UserError as error:  # the function may depend on the job's environment
                found.append(Finding.of(error).with_severity("warning"))
    return found


def _translate(config: RunConfig, **given: Any) -> Any:
    from torchtitan_diloco.titan.checkpoint.manager import IslandCheckpointManager
    from torchtitan_diloco.titan.metrics import IslandMetrics
    from torchtitan_diloco.titan.translate import trainer_config as translate
    from torchtitan_diloco.titan.validation import IslandValidator
    from torchtitan_diloco.trainer import DiLoCoTrainer

    return translate(
        DiLoCoTrainer.Config,
        config,
        checkpoint_cls=IslandCheckpointManager,
        metrics_cls=IslandMetrics,
        validator_cls=IslandValidator,
        **given,
    )


def _base_findings(config: RunConfig, trainer: Any) -> list[Finding]:
    from torchtitan_diloco.titan.own_code.checks import change_notes, part_notes, require_usable_parts

    require_usable_parts(config, trainer)
    return [*change_notes(config, trainer), *part_notes(config, trainer)]


def _held_out_set(config: RunConfig, trainer: Any) -> Any:
    """Return the `HeldOutSet` to validate on, or None if the validator keeps its loader."""
    from torchtitan_diloco.data.reading.held_out import HeldOutSet
    from torchtitan_diloco.titan.validation import IslandValidator

    takes_set = issubclass(class_of(trainer.validator), IslandValidator)
    return HeldOutSet.of(config) if config.validation.enable and takes_set else None


def _flavor_version(config: RunConfig) -> Any:
    """Return model.flavor_version where it can have an effect. A site with 0.3 may be in a run that has "installed"."""
    return config.model.flavor_version if not TITAN_03 and is_user_base(config.job.base) else "0.3"


def _open_corpora(config: RunConfig) -> dict[str, Any]:
    """Open the sources once for all loaders, warn of added ones, and return their identities."""
    from torchtitan_diloco.data.reading.samples import added_sources, identities, keep_open, open_sources
    from torchtitan_diloco.data.site.origin import note_use
    from torchtitan_diloco.titan.loaders.first_rank import rank_0_first

    with rank_0_first(config.comm.init_timeout_seconds):
        opened = open_sources(config)
    keep_open(opened)
    corpora = identities(config, opened)
    if os.environ.get("RANK", "0") == "0":
        for path in (path for path, identity in corpora.items() if identity["digest"]):
            note_use(path)
        for path in added_sources(config, corpora):
            logger.warning(
                "data.sources: the checkpoint does not know %s, and an island that keeps its shards never reads an "
                "added source; see docs/guides/data.md#add-a-source",
                path,
            )
    return corpora


def recorded_settings(config: RunConfig) -> dict[str, Any]:
    """Return the sections from which ``export`` and ``eval`` rebuild the model, its fragments and its held-out data."""
    from torchtitan_diloco.data.reading.framing import trains_with_bos
    from torchtitan_diloco.data.tokens.listing import only_token_files

    sections = ("model", "training", "data", "validation", "semi_sync", "lr_scheduler")
    settings: dict[str, Any] = {
        "pretokenized": only_token_files(config),
        BOS: trains_with_bos(config),
        "job": {"base": config.job.base},
        "optimizer": {"lr": config.optimizer.lr},  # a branch compares it with its own
        "parallelism": {"expert_parallel_comm_backend": config.parallelism.expert_parallel_comm_backend},
        **{name: as_data(getattr(config, name)) for name in sections},
    }
    if config.stages:  # `validate` tells an edit from a file that `amend --stages` has outdated
        settings["stages"] = list(map(as_data, config.stages))
    drop_unwritable(settings, config)
    return settings
