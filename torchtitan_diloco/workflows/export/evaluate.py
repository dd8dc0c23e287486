"""Run the global parameters of a checkpoint: score held-out data, or continue a prompt."""

import json
import logging
from contextlib import suppress
from dataclasses import asdict, replace
from itertools import islice, takewhile
from pathlib import Path
from typing import Any

import torch
import torch.distributed.checkpoint as dcp

from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config.schema.catalog import lacks_tokenizer_files, own_tokenizer
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.stages import source_names
from torchtitan_diloco.config.tokenizer import tokenizer_folder
from torchtitan_diloco.data.divided.index import typical_part
from torchtitan_diloco.data.preparing.tokenizer import open_tokenizer
from torchtitan_diloco.data.reading.held_out import HeldOutSet, batches, split
from torchtitan_diloco.data.reading.samples import StandIn, open_samples, recorded_placement
from torchtitan_diloco.data.reading.source_weights import held_out_weights
from torchtitan_diloco.data.reading.streams import NAME_LENGTH
from torchtitan_diloco.data.tokens.listing import is_token_source
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.scores import Score, mixture_score
from torchtitan_diloco.outer.samples.leases import run_positions
from torchtitan_diloco.store.model_record import CORPORA
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.titan.generate_catalog import base_config
from torchtitan_diloco.titan.model.scoring import Scorer
from torchtitan_diloco.titan.translate import own_loss
from torchtitan_diloco.workflows.export.checkpoints import Checkpoint, reading
from torchtitan_diloco.workflows.export.model import TrainedModel, trained_with_bos

logger = logging.getLogger(__name__)

POSITIONS = "dataloader.positions"


def evaluate_mixture(
    checkpoint: Checkpoint, config: RunConfig, data: HeldOutSet, batch_size: int, limit: int | None = None
) -> tuple[Score, dict[str, Score]]:
    """Return the mean loss and the number of tokens of at most ``limit`` sequences, in all and for each source.

    Raises:
        UserError: The checkpoint or the data is damaged, or does not match ``config``.
    """
    cpu.install()
    trained = TrainedModel.of(checkpoint, config)
    for note in trained.notes(config):
        logger.warning("note: %s", note)
    model, config = trained.model, trained.config
    settings = trained.record.settings if trained.record else {}
    if lacks_tokenizer_files(config):
        raise UserError(
            f"{data.setting}: cannot be checked against {own_tokenizer(config)}, which has no tokenizer.json in "
            "model.hf_assets_path; read the run's own validation in `status`, or score the export in your code"
        )
    if not (trained.has_sources or is_token_source(data.corpus)) and (name := own_tokenizer(config)):
        raise UserError(
            f"{data.setting}: a prepared corpus does not have the token ids of {name}, which the model was trained "
            "with; give token files that this tokenizer has made, or read the run's own validation in `status`"
        )
    if loss := own_loss(config):
        logger.warning("note: eval reports the cross-entropy, whereas the run's validation reports %s", loss)
    tokenizer = tokenizer_folder(config.model.hf_assets_path)
    if data.corpus:
        data = replace(data, bos=trained_with_bos(trained.record, config))
    else:
        retired = {source.path for source in data.sources if not source.weight}
        known = {path: one for path, one in settings.get(CORPORA, {}).items() if path in retired}
        placement = recorded_placement(settings or {"data": asdict(config.data)})
        data = replace(data, placement=placement, known=known)
    as_trained = data
    trained_length = settings.get("training", {}).get("seq_len", config.training.seq_len)
    if data.share and trained_length != config.training.seq_len:
        as_trained = _with_row_lengths(checkpoint, data, config.training.seq_len, trained_length)
        data = _at_length(as_trained, tokenizer, config.training.seq_len, trained_length)
    parts = data.open(tokenizer, config.training.seq_len, model.spec.model.vocab_size)
    with reading(checkpoint):
        if data.share:
            _require_held_out(checkpoint, as_trained, tokenizer, trained_length, settings)
        scorer = Scorer(config, model.global_parameters(checkpoint))
    sample = data.sample(parts, limit)
    sources = {name: Score(*scorer.loss(batches([part], batch_size))) for name, part in sample.items()}
    return mixture_score(sources, _weights(data, tokenizer, config.training.seq_len)), sources


def _with_row_lengths(
    checkpoint: Checkpoint, data: HeldOutSet, seq_len: int, trained_length: int
) -> HeldOutSet:
    """Return the set with sources that open at either length. Raises UserError if a corpus does not fit both."""
    sources = [replace(source, seq_len=source.row_length(seq_len)) for source in data.sources]
    for source in sources:
        rows = source.row_length(seq_len)
        if trained_length % rows and not is_token_source(typical_part(source.path)):
            raise UserError(
                f"training.seq_len: {checkpoint.folder} was trained on sequences of {trained_length} tokens, so its "
                f"held-out text cannot be found in {source.path}, which has rows of {rows}; give the source the run's "
                "corpus and its seq_len, or give a separate corpus (--data)"
            )
    return replace(data, sources=sources)


def _at_length(data: HeldOutSet, tokenizer: Path, seq_len: int, trained_length: int) -> HeldOutSet:
    """Return the tokens that a run has held out as sequences of ``seq_len``, as a branch of that length has them."""
    first_length = data.placement.seq_len or trained_length
    known = dict(data.known)
    # The record identifies the sources of weight 0 at the run's length.
    for source, whole in zip(data.sources, data.wholes(tokenizer, trained_length), strict=True):
        if source.path in known and not isinstance(whole, StandIn):
            with suppress(UserError):  # it is shorter than one sequence
                joined = open_samples(replace(source, share=""), tokenizer, seq_len)
                known[source.path] = known[source.path] | {"digest": joined.digest, "sequences": len(joined)}
    placement = replace(data.placement, seq_len=None if first_length == seq_len else first_length)
    return replace(data, placement=placement, known=known)


def _weights(data: HeldOutSet, tokenizer: Path, seq_len: int) -> dict[str, float]:
    """Return the weight of each source by name, as in the run's validations."""
    sizes = [len(whole) for whole in data.wholes(tokenizer, seq_len)]
    weights = held_out_weights(data.sources, sizes, data.temperature)
    return dict(zip(source_names(data.sources), weights, strict=True))


def _require_held_out(
    checkpoint: Checkpoint, data: HeldOutSet, tokenizer: Path, seq_len: int, settings: dict[str, Any]
) -> None:
    """Raise UserError if the saved loader state shows that the run used another split."""
    state = {POSITIONS: "{}"}
    if (checkpoint.folder / ".metadata").is_file():
        planner = dcp.DefaultLoadPlanner(allow_partial_load=True)
        dcp.load(state, checkpoint_id=str(checkpoint.folder), planner=planner, no_dist=True)
    elif checkpoint.anchors:
        state[POSITIONS] = json.dumps(run_positions(checkpoint.outer["outer"]))
    opened = data.wholes(tokenizer, seq_len)
    training = [split(whole, data.share, data.placement)[0] for whole in opened]
    names = tuple(part.digest[:NAME_LENGTH] for part in training)
    # A branch carries the positions of sources that it has dropped, so the record decides if there is one.
    # The file of a branch may in turn lack some of its origin's sources.
    saved = {one["digest"] for one in settings.get(CORPORA, {}).values()}
    is_recorded = {whole.digest for whole in opened} <= saved and settings["data"]["held_out"] == data.share
    if not (is_recorded or all(stream.startswith(names) for stream in json.loads(state[POSITIONS]))):
        raise UserError(
            f"data.held_out: {checkpoint.folder} was not trained with {data.share} of these sources held out; give the "
            "file that the run was started with (--config), or a separate corpus (--data)"
        )


def continue_text(
    checkpoint: Checkpoint,
    trained: TrainedModel,
    prompt: str,
    tokens: int,
    temperature: float,
    top_k: int,
    seed: int,
) -> str:
    """Return the prompt and at most ``tokens`` more. Raises UserError.

    This uses the model and the tokenizer of training, so it also works where ``transformers`` does not have them.
    """
    config = trained.config
    folder = resolve(config.model.hf_assets_path)
    if own_tokenizer(config) and not trained.has_sources:
        # The class may read files that the checkpoint does not keep.
        original = resolve(trained.record.settings["model"]["hf_assets_path"]) if trained.record else folder
        path = original if original.is_dir() else folder
        try:
            tokenizer = base_config(config.job.base).tokenizer.build(tokenizer_path=str(path))
        except OSError as error:
            raise UserError(
                f"RUN: the tokenizer of job.base lacks a file ({error}); copy {original} here"
            ) from error
    else:
        tokenizer = open_tokenizer(folder)
    add_bos = trained_with_bos(trained.record, config) is not False
    ids = tokenizer.encode(prompt, add_bos=add_bos, add_eos=False)
    with reading(checkpoint):
        scorer = Scorer(config, trained.model.global_parameters(checkpoint))
    torch.manual_seed(seed)
    stop = getattr(tokenizer, "end_id", tokenizer.eos_id)
    added = takewhile(lambda token: token != stop, scorer.sample(ids, temperature, top_k))
    return str(tokenizer.decode([*ids, *islice(added, tokens)]))
