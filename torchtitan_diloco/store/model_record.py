"""The model record, which says what model a checkpoint, milestone or export holds.

``model_record.json`` has the identity and the settings that rebuild the model, and ``tokenizer/`` has the tokenizer's files.
Commands use this module, so it does not import torch.
"""

import json
import re
import zlib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import xxhash

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.commit_marker import Files, json_checksum
from torchtitan_diloco.store.folder import StepPaths
from torchtitan_diloco.store.migrations.settings import migrate_record_settings
from torchtitan_diloco.util.files import write_whole

AVERAGED = "averaged.json"
"""In an export of a mean of milestones, the file that names their steps."""
EXPORTED_BY = {"exported_by": "torchtitan-diloco"}
"""Marks an export in safetensors files, which has no record. It stands in the metadata of their index."""
FORMAT = 2
BOS = "documents_begin_with_bos"
"""The key in the settings for ``framing.trains_with_bos``. Records from before 0.5.0 lack it."""
CORPORA = "corpora"
"""The key in the settings for ``samples.identities``. Records from before 0.6.0 lack it."""
LONGEST_SEQUENCE = "longest_sequence"
"""The key in the settings for ``context_length.longest_sequence``. Records from before 0.8.0 lack it."""
ORIGIN_PROGRESS = "origin_progress"
"""The key in the settings for ``file_mixture.origin_progress``, in a branch with caps. Records from before 1.2.0 lack it."""
MAX_PACKED_BYTES = 1 << 28
"""Limit of a record that an island sends to the hub, before and after compression."""

_FILE_NAME = re.compile(r"(\w[\w.-]{0,127}/)?\w[\w.-]{0,127}", re.ASCII)


@dataclass(frozen=True, slots=True)
class ModelRecord:
    """What a model was trained as.

    Attributes:
        identity: The values that are compared; see ``outer.spec``.
        settings: See ``configure.recorded_settings``; empty if the trainer was not configured from a TOML file.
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
        content["checksum"] = json_checksum(content)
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
            if content.pop("checksum") != json_checksum(content):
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
