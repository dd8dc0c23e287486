"""Build the trainer's configuration from a validated TOML."""

import logging
import os
from dataclasses import fields
from typing import Any

from torchtitan_diloco.config.hf_config import chosen_rope
from torchtitan_diloco.config.load import Resolved
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.cuda_graphs import graphs_off_note
from torchtitan_diloco.config.validation.titan_version import require_supported
from torchtitan_diloco.data.reading.checks import document_warnings
from torchtitan_diloco.island.accelerator import require_allocated_gpus
from torchtitan_diloco.island.edition_change import require_stored_settings
from torchtitan_diloco.planning.resources import checkpoint_size
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.titan.version import SERIES, V04

logger = logging.getLogger(__name__)


def trainer_config(resolved: Resolved, *, quiet: bool = False) -> Any:
    """Return the island's ``DiLoCoTrainer.Config``. Imports TorchTitan, which takes seconds.

    Rank 0 warns about CUDA graphs and the corpora's documents. A caller that prints all findings passes ``quiet``.

    Raises UserError for problems only detectable at startup: missing data or tokenizer, an unknown model, or a setting that
    the device does not support.
    """
    require_allocated_gpus()
    require_supported(resolved.config)
    require_stored_settings(resolved.config, resolved.from_edition)
    cpu.install()
    from torchtitan_diloco.checkpoint.cooldown import with_cooldown
    from torchtitan_diloco.checkpoint.model_record import BOS, LONGEST_SEQUENCE, recorded_settings
    from torchtitan_diloco.config.validation.consistency import (
        agreement,
        corpus_agreement,
        inner_settings,
        lockstep_agreement,
    )
    from torchtitan_diloco.data.reading.chat import chat_encoding, chat_file
    from torchtitan_diloco.data.reading.context_length import longest_sequence
    from torchtitan_diloco.data.reading.held_out import HeldOutSet
    from torchtitan_diloco.data.reading.run_sources import CORPORA, held_out_placement
    from torchtitan_diloco.outer.identity import CHAT_ENCODING, HELD_OUT_FROM
    from torchtitan_diloco.titan.checkpoint_manager import IslandCheckpointManager
    from torchtitan_diloco.titan.dataloader import CorpusDataLoader
    from torchtitan_diloco.titan.held_out_loader import HeldOutLoader
    from torchtitan_diloco.titan.metrics import IslandMetrics
    from torchtitan_diloco.titan.model import run_model
    from torchtitan_diloco.titan.model_check import check_outer_plugin
    from torchtitan_diloco.titan.translate import trainer_config as translate
    from torchtitan_diloco.titan.validation import IslandValidator
    from torchtitan_diloco.trainer import DiLoCoTrainer

    config = with_cooldown(resolved.config)
    cooldown = config.training.cooldown_tokens
    check_outer_plugin(config)
    config.training.chat_encoding = chat_encoding(config)
    is_chat = not config.data.sources and chat_file(config.training) is not None
    shared = agreement(config)
    if is_chat and config.training.chat_encoding != "torchtitan":
        shared[CHAT_ENCODING] = config.training.chat_encoding
    if config.semi_sync.traits.per_step:
        shared |= lockstep_agreement(config)
        if V04:  # the versions lay out their gradients differently
            shared["the TorchTitan version (absent = 0.3)"] = SERIES
    warns = not quiet and os.environ.get("RANK", "0") == "0"
    if note := graphs_off_note(config):
        if warns:
            logger.warning("%s", note)
        config.training.disable_cuda_graphs = True
    spec = run_model(config)
    replaced: dict[str, Any] = {"model_spec": spec}
    corpora: dict[str, Any] = {}
    if config.data.sources:
        corpora = _open_corpora(config)
        for warning in document_warnings(config) if warns else ():
            logger.warning("%s", warning)
        digests = [one["digest"] for one in corpora.values()]
        config.data.held_out_from = placement = held_out_placement(config)
        if config.data.held_out and placement != "end":
            shared[HELD_OUT_FROM] = placement
        shared |= corpus_agreement(config, digests)
        replaced["dataloader"] = CorpusDataLoader.Config(
            sources=config.data.sources,
            seed=config.data.seed,
            shards=config.data.shards,
            held_out=config.data.held_out,
            held_out_from=placement,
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
    trainer = translate(
        DiLoCoTrainer.Config,
        config,
        checkpoint_cls=IslandCheckpointManager,
        metrics_cls=IslandMetrics,
        validator_cls=IslandValidator,
        run_name=config.job.name,
        site=config.site_of(config.island.id),
        weights_at=resolved.weights_at,
        token_budget=config.training.tokens,
        cooldown_start=(config.training.tokens or 0) - cooldown if cooldown else 0,
        freeze=config.model.freeze,
        shared_data=config.data.shared,
        pace_step_seconds=config.debug.pace_step_seconds,
        structured_logs_mb=config.debug.structured_logs_mb,
        emulate_bfloat16=config.debug.emulate_bfloat16,
        dump_sends=config.debug.dump_sends,
        inject_faults=config.debug.inject_faults,
        agreement=shared,
        inner_settings=inner_settings(config),
        written=resolved.written,
        recorded_settings=recorded_settings(config)
        | {CORPORA: corpora, LONGEST_SEQUENCE: longest_sequence(config)},
        chat_encoding=config.training.chat_encoding if is_chat else "",
        **sections,
        **replaced,
    )
    trainer.checkpoint.chosen_rope = chosen_rope(config.model)
    trainer.checkpoint.bytes_per_parameter = sum(checkpoint_size(config, 1).values())
    if config.validation.enable and (held_out := HeldOutSet.of(config)):
        held_out.bos = trainer.recorded_settings[BOS]
        held_out.known = corpora
        # Report a wrong corpus now, before the island joins the run.
        held_out.open(trainer.hf_assets_path, config.training.seq_len, spec.model.vocab_size)
        trainer.validator.dataloader = HeldOutLoader.Config(data=held_out)
    return trainer


def _open_corpora(config: RunConfig) -> dict[str, Any]:
    """Open the sources once for all loaders, warn of added ones, and return their identities."""
    from torchtitan_diloco.data.reading.run_sources import added_sources, identities, open_sources
    from torchtitan_diloco.data.reading.samples import keep_open

    opened = open_sources(config)
    keep_open(opened)
    corpora = identities(opened)
    if os.environ.get("RANK", "0") == "0":
        for path in added_sources(config, corpora):
            logger.warning(
                "data.sources: the checkpoint does not know %s, and an island that keeps its shards never reads an "
                "added source; add it in a branch (docs/guides/data.md#change-the-data-of-a-run)",
                path,
            )
    return corpora
