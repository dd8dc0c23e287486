"""Documents of tabular files: Parquet, and Arrow IPC files and streams."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

import pyarrow as pa
import pyarrow.parquet as pq

from torchtitan_diloco.data.preparing.formats import OnBadRow
from torchtitan_diloco.errors import UserError

_TEXT_TYPES = ("string", "large_string", "string_view", "binary", "large_binary", "binary_view", "null")
_ROWS = 1024  # read at once


def table_texts(
    file: BinaryIO,
    path: Path,
    text_key: str,
    setting: str,
    part: tuple[int, int] | None,
    kind: str,
    on_bad: OnBadRow | None = None,
) -> Iterator[str | None]:
    """Yield the column ``text_key``, including null and empty texts. ``kind`` is "parquet" or "arrow".

    ``part`` is the row groups [begin, end) of a Parquet file; None = all. Raises UserError naming the file when it cannot be
    read or has no such column of text.
    """
    row = 0
    try:
        if kind == "parquet":
            parquet = pq.ParquetFile(file, buffer_size=1 << 20, pre_buffer=False)
            _check(parquet.schema_arrow, path, text_key, setting)
            if part is not None:  # rows are counted from the start of the file
                row = sum(parquet.metadata.row_group(i).num_rows for i in range(part[0]))
            groups = None if part is None else list(range(*part))
            batches = parquet.iter_batches(batch_size=_ROWS, row_groups=groups, columns=[text_key])
        else:
            schema, batches = _open_ipc(file)
            _check(schema, path, text_key, setting)
        for batch in batches:
            for value in batch.column(text_key):
                row += 1
                try:
                    text = value.as_py()
                    yield text.decode() if isinstance(text, bytes) else text
                except UnicodeDecodeError:
                    if on_bad is None:
                        raise
                    on_bad(row, f"row {row}: not UTF-8 text")
    except UnicodeDecodeError:
        raise UserError(f"{setting}: {path}, row {row}: not UTF-8 text") from None
    except (pa.ArrowException, OSError) as error:
        raise UserError(f"{setting}: {path} is damaged ({error})") from error


def _open_ipc(file: BinaryIO) -> tuple[pa.Schema, Iterator[pa.RecordBatch]]:
    start = file.tell()
    random_access = file.read(6) == b"ARROW1"
    file.seek(start)
    if random_access:
        reader = pa.ipc.open_file(file)
        return reader.schema, map(reader.get_batch, range(reader.num_record_batches))
    stream = pa.ipc.open_stream(file)
    return stream.schema, iter(stream)


def _check(schema: pa.Schema, path: Path, text_key: str, setting: str) -> None:
    index = schema.get_field_index(text_key)
    kind = schema.field(index).type if index >= 0 else None
    if isinstance(kind, pa.DictionaryType):
        kind = kind.value_type
    if str(kind) not in _TEXT_TYPES:
        columns = ", ".join(f"{field.name} ({field.type})" for field in schema)
        raise UserError(
            f"{setting}: {path} has no column {text_key!r} with text (see --text-key); it has {columns}"
        )


def row_groups(path: Path) -> list[int]:
    """Bytes of each row group of a Parquet file. Raises pyarrow's exceptions for other files."""
    metadata = pq.read_metadata(path)
    return [metadata.row_group(i).total_byte_size for i in range(metadata.num_row_groups)]


def datasets_files(folder: Path, setting: str) -> list[Path]:
    """The Arrow files of a folder that ``datasets.Dataset.save_to_disk`` has written, in order.

    Raises UserError naming ``setting`` when it is no such folder.
    """
    state = folder / "state.json"
    try:
        files = [folder / str(entry["filename"]) for entry in json.loads(state.read_text())["_data_files"]]
    except (OSError, ValueError, KeyError, TypeError, RecursionError) as error:
        raise UserError(
            f"{setting}: {folder} is neither a file nor a Hugging Face dataset folder (state.json: {error}); give files, "
            "or a folder from Dataset.save_to_disk (for a DatasetDict: one of its sub-folders)"
        ) from error
    return files
