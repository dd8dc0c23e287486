"""The model record, which says what model a checkpoint, milestone or export holds.

``model_record.json`` has the identity and the settings that rebuild the model, and ``tokenizer/`` has the tokenizer's files.
Commands use this module, so it does not import torch.
"""

import json
import re
import zlib
from collections.abc import Iterable
from copy import deepcopy
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import msgspec
import xxhash

from torchtitan_diloco.checkpoint.commit_marker import Files, complete_checkpoints
from torchtitan_diloco.config.dump import drop_unwritable, shown
from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.schema.diloco import DataConfig
from torchtitan_diloco.config.schema.fields import as_data, put
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.durable import write_whole
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.identity import Identity
from torchtitan_diloco.store.folder import StepPaths
from torchtitan_diloco.store.migrations.defaults import resolved_choices
from torchtitan_diloco.store.migrations.model_record import migrate_record_settings

AVERAGED = "averaged.json"
"""In an export of a mean of milestones, the file that names their steps."""
EXPORTED_BY = {"exported_by": "torchtitan-diloco"}
"""Marks an export in safetensors files, which has no record. It stands in the metadata of their index."""
FORMAT = 2
BOS = "documents_begin_with_bos"
"""The key in the settings for ``framing.trains_with_bos``. Records from before 0.5.0 lack it."""
LONGEST_SEQUENCE = "longest_sequence"
"""The key in the settings for ``context_length.longest_sequence``. Records from before 0.8.0 lack it."""
MAX_PACKED_BYTES = 1 << 28
"""Limit of a record that an island sends to the hub, before and after compression."""

_FILE_NAME = re.compile(r"(\w[\w.-]{0,127}/)?\w[\w.-]{0,127}", re.ASCII)


@dataclass(frozen=True, slots=True)
class ModelRecord:
    """What a model was trained as.

    Attributes:
        identity: The values that are compared; see ``outer.identity``.
        settings: See `recorded_settings`; empty if the trainer was not configured from a TOML file.
        tokenizer: The content of the tokenizer's files, by name.
    """

    identity: dict[str, Any]
    settings: dict[str, Any] = field(default_factory=dict)
    tokenizer: dict[str, bytes] = field(default_factory=dict, repr=False)

    def write(self, folder: Path) -> Files:
        """Write the record durably, and return its files. Raises OSError."""
        content = {
            "format": FORMAT,
            "identity": self.identity,
            "settings": self.settings,
            "tokenizer": {name: xxhash.xxh3_128_hexdigest(data) for name, data in self.tokenizer.items()},
        }
        files = {f"{StepPaths.tokenizer}/{name}": data for name, data in self.tokenizer.items()}
        content["checksum"] = _checksum(content)
        files[StepPaths.model_record] = json.dumps(content, indent=1).encode()
        for name, data in files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            write_whole(folder / name, [data])
        return {name: (len(data), xxhash.xxh3_128_hexdigest(data)) for name, data in files.items()}

    @classmethod
    def read(cls, folder: Path, files: Files, setting: str, tokenizer: bool = True) -> "ModelRecord | None":
        """Read and verify the record in a folder with these ``files``; None if it has none.

        Raises UserError, which names ``setting``, if the record is damaged or of a later format.
        """
        if StepPaths.model_record not in files and not StepPaths(folder).model_record.exists():
            return None
        try:
            content = json.loads(StepPaths(folder).model_record.read_bytes())
            if content["format"] not in (1, FORMAT):
                raise UserError(
                    f"{setting}: {StepPaths(folder).model_record} has format {content['format']!r}; upgrade torchtitan-diloco"
                )
            if content.pop("checksum") != _checksum(content):
                raise ValueError(f"{StepPaths.model_record} does not match its checksum")
            if content["format"] == 1:
                content["settings"] = migrate_record_settings(content["settings"])
            record = cls(content["identity"], content["settings"])
            for name, digest in content["tokenizer"].items() if tokenizer else ():
                record.tokenizer[name] = (StepPaths(folder).tokenizer / name).read_bytes()
                if xxhash.xxh3_128_hexdigest(record.tokenizer[name]) != digest:
                    raise ValueError(f"{StepPaths.tokenizer}/{name} does not match its hash")
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            raise UserError(
                f"{setting}: the model record in {folder} is damaged ({error}); copy it again, or use another step"
            ) from error
        return record

    def pack(self) -> bytes:
        """Serialize the record for the hub."""
        return zlib.compress(msgspec.msgpack.encode(self), level=1)

    @classmethod
    def unpack(cls, data: bytes) -> "ModelRecord":
        """The inverse of `pack`. Raises ValueError."""
        try:
            record = msgspec.msgpack.decode(zlib.decompressobj().decompress(data, MAX_PACKED_BYTES), type=cls)
            json.dumps([record.identity, record.settings])
        except (zlib.error, msgspec.MsgspecError, TypeError, RecursionError) as error:
            raise ValueError(str(error)) from error
        folders = {name.rpartition("/")[0] for name in record.tokenizer}
        if wrong := [name for name in record.tokenizer if name in folders or not _FILE_NAME.fullmatch(name)]:
            raise ValueError(f"{wrong[0]!r} is not the name of a tokenizer's file")
        return record

    def config(self, folder: Path, given: RunConfig | None = None) -> RunConfig:
        """Return the configuration of the model in ``folder``. The data and its validation may be ``given``."""
        if not self.settings:
            return given or RunConfig()
        trained = msgspec.convert(self.settings, RunConfig)
        trained.model.hf_assets_path = str(StepPaths(folder).tokenizer)
        for key, value in resolved_choices(self.settings).items():
            put(trained, key, value)
        if given is None:
            return trained
        config = replace(deepcopy(given), model=trained.model, semi_sync=trained.semi_sync)
        config.job.base = trained.job.base
        config.parallelism.expert_parallel_comm_backend = trained.parallelism.expert_parallel_comm_backend
        return config


def recorded_settings(config: RunConfig) -> dict[str, Any]:
    """Return the sections from which ``export`` and ``eval`` rebuild the model, its fragments and its held-out data."""
    from torchtitan_diloco.data.reading.framing import trains_with_bos
    from torchtitan_diloco.data.tokens.listing import only_token_files

    sections = ("model", "training", "data", "validation", "semi_sync", "lr_scheduler")
    settings = {
        "pretokenized": only_token_files(config),
        BOS: trains_with_bos(config),
        "job": {"base": config.job.base},
        "optimizer": {"lr": config.optimizer.lr},  # a branch compares it with its own
        "parallelism": {"expert_parallel_comm_backend": config.parallelism.expert_parallel_comm_backend},
        **{name: as_data(getattr(config, name)) for name in sections},
    }
    drop_unwritable(settings, config)
    return settings


def trained_with_bos(record: ModelRecord | None, config: RunConfig) -> bool | None:
    """Return whether a model's training documents began with BOS; None if that is unknown or there is no such token.

    If the record does not say, its sources are examined, or those of ``config`` if they have moved.
    """
    from torchtitan_diloco.data.reading.framing import trains_with_bos

    if record and BOS in record.settings:
        recorded: bool | None = record.settings[BOS]
        return recorded
    if record and "data" in record.settings:
        as_trained = replace(config, data=msgspec.convert(record.settings["data"], DataConfig))
        found = trains_with_bos(as_trained)
        if found is not None or not as_trained.data.sources:
            return found
    return trains_with_bos(config)


def resumed_record(config: RunConfig) -> ModelRecord | None:
    """Return the record of the island's newest checkpoint, without the tokenizer. None means that it has no checkpoint.

    The record of a checkpoint of an earlier release is empty.
    """
    found = resumed_checkpoint(config)
    return found[1] if found else None


def resumed_checkpoint(config: RunConfig) -> tuple[Path, ModelRecord] | None:
    """Like `resumed_record`, with the checkpoint's folder."""
    if not config.checkpoint.enable:
        return None
    for path, marker in complete_checkpoints(island_folder(config) / config.checkpoint.folder):
        try:
            record = ModelRecord.read(path, marker.files, "checkpoint.folder", tokenizer=False)
        except UserError:  # the island will report this checkpoint, and resume from an earlier one
            continue
        return path, record or ModelRecord({})
    return None


def describe_changes(names: Iterable[str], trained: Identity, now: Identity) -> str:
    return "; ".join(f"{name} was {shown(trained[name])} and is {shown(now[name])}" for name in names)


def _checksum(content: dict[str, Any]) -> str:
    return xxhash.xxh3_64_hexdigest(json.dumps(content, sort_keys=True).encode())
