"""``torchtitan-diloco data``: prepare, verify and inspect corpora, and audit what a run did with them."""

import json
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import tyro

from torchtitan_diloco import units
from torchtitan_diloco.cli.overrides import merge_repeated
from torchtitan_diloco.data.auditing.run_audit import audit_run, describe
from torchtitan_diloco.data.megatron import is_megatron, megatron_paths, read_index
from torchtitan_diloco.data.preparing.formats import Format
from torchtitan_diloco.data.preparing.prepare import Manifest, Progress, Settings, load_manifest, prepare
from torchtitan_diloco.data.stamp import open_corpus, verify_megatron, verify_once
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.launcher.signals import interruptible
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.tokens import accounts_of, token_fields, token_lines
from torchtitan_diloco.sites.load import load_site
from torchtitan_diloco.sites.transfer import Files, Place, Transfer

_FLAGS = Settings(input="--input", output="--output", tokenizer="--tokenizer", seq_len="--seq-len")


@dataclass(kw_only=True, slots=True)
class Prepare:
    """Tokenise and pack text into a corpus folder.

    Text files hold documents separated by blank lines, JSONL files one document a line, tables one a row.
    """

    input: tuple[str, ...]
    """Files (may be compressed), folders, quoted globs, hf:DATASET[:CONFIG[:SPLIT]] or bundled:kjv. May be repeated."""
    tokenizer: str
    """Folder, tokenizer.json or Hub name (OWNER/NAME) of a Hugging Face tokenizer; or bundled:bpe2048."""
    seq_len: int
    """Tokens per sequence (training.seq_len)."""
    output: Path
    """Corpus folder to create."""
    text_key: str = "text"
    """JSONL key or table column that contains the text."""
    format: Format = "auto"
    """Input format, detected per file by default. `lines` reads text with one document per line."""
    jobs: int | None = None
    """Tokenizer processes (default: one per core). Input above 16 MiB resumes after an interruption."""
    max_bad_rows: int = 0
    """Skip and list up to this many malformed rows of JSON, CSV or tables, in all files together."""

    def run(self) -> None:
        """Prepares and shows a summary."""
        with _preparing() as progress:
            manifest = prepare(
                self.input,
                self.tokenizer,
                self.seq_len,
                self.output,
                text_key=self.text_key,
                progress=progress,
                settings=_FLAGS,
                jobs=self.jobs,
                input_format=self.format,
                max_bad_rows=self.max_bad_rows,
                report=lambda message: print(message, file=sys.stderr),
            )
        print(_summary(self.output, manifest))


@dataclass(kw_only=True, slots=True)
class Push:
    """Copy corpora, tokenizers or checkpoints to a cluster with rsync. Rerun the command to resume."""

    paths: tyro.conf.Positional[tuple[Path, ...]]
    """Folders or files. For a Megatron corpus, give its prefix or the .bin file."""
    site: str
    """Profile of the cluster."""
    to: str
    """Destination folder on the cluster. Each path keeps its name."""
    host: tuple[str, ...] = ()
    """Hosts to copy through, [USER@]HOST, instead of the profile's."""
    streams: int = 8
    """Parallel connections. Between centres, one often carries 15 MB/s, while 32 carried 450 MB/s."""

    def run(self) -> None:
        """Raises UserError when the cluster cannot be reached, or refuses."""
        place = Place.at(load_site(self.site), self.to, self.host)
        for files in [Files.of(path) for path in self.paths]:
            self._push(files, place)

    def _push(self, files: Files, place: Place) -> None:
        size, began, moved = sum(files.names.values()), time.monotonic(), [0]
        print(
            f"{files.root}: {len(files.names)} files, {units.size(size)}, to {place.folder}{files.below}",
            flush=True,
        )
        with _bar("copying") as update:
            update(total=size)

            def count(nbytes: int) -> None:
                moved.append(nbytes)
                update(advance=nbytes)

            Transfer(files, place, self.streams).push(count)
        rate = sum(moved) / 1e6 / (time.monotonic() - began)
        print(f"transfer complete; {units.size(sum(moved))} copied, {rate:.3g} MB/s")


@dataclass(kw_only=True, slots=True)
class Verify:
    """Read every byte of a corpus and compare it with its manifest, or with its copy on a cluster.

    Without --site, the result is stored, so that jobs need not verify the corpus again.
    """

    path: tyro.conf.Positional[Path]
    """Corpus folder, or the prefix or .bin of a Megatron corpus; with --site any folder or file."""
    site: str | None = None
    """Profile of a cluster that holds a copy."""
    to: str = ""
    """Destination folder that was given to `data push`."""
    host: tuple[str, ...] = ()
    """Transfer hosts, as for `data push`."""

    def run(self) -> None:
        """Raises UserError when something is missing or changed."""
        if self.site:
            files, place = Files.of(self.path), Place.at(load_site(self.site), self.to, self.host)
            if wrong := Transfer(files, place, 4).differing():
                raise UserError(
                    f"{place.folder}{files.below}: {', '.join(wrong)} missing or different; run `data push` again"
                )
            print(f"{place.folder}{files.below}: {len(files.names)} files, all identical")
            return
        if is_megatron(self.path):
            largest = verify_megatron(self.path, setting="DIR", force=True)["largest"]
            index = read_index(megatron_paths(self.path)[0], setting="DIR")
            print(
                f"{self.path}: {len(index.lengths)} sequences, {index.tokens} tokens, index and tokens agree; "
                f"largest id {largest}"
            )
            return
        manifest = verify_once(self.path, setting="DIR", force=True)
        # Opening counts the sequences, which detects an incomplete file list, and stores the layout.
        open_corpus(self.path, setting="DIR", force=True)
        size = sum(record.bytes for record in manifest.files)
        print(
            f"{self.path}: {len(manifest.files)} files, {size} bytes, all match the manifest; digest {manifest.digest}"
        )


@dataclass(slots=True)
class Inspect:
    """Show a corpus's size, tokenizer and digest."""

    path: tyro.conf.Positional[Path]
    """Corpus folder, or the prefix or .bin of a Megatron corpus."""

    def run(self) -> None:
        """Reads the manifest, or the head of a Megatron index, only."""
        if is_megatron(self.path):
            index = read_index(megatron_paths(self.path)[0], setting="DIR")
            print(
                f"{self.path}: Megatron corpus, {len(index.documents) - 1} documents in {len(index.lengths)} sequences, "
                f"{index.tokens} tokens ({index.dtype.name})"
            )
            return
        print(_summary(self.path, load_manifest(self.path, setting="DIR")))


@dataclass(slots=True)
class Audit:
    """Count a run's consumed, lost, repeated and deferred samples, per source and epoch, and its merged tokens.

    Exits with 1 when a sample was consumed twice, or the ledgers conflict.
    """

    runs: tyro.conf.Positional[tuple[Path, ...]]
    """Run folder. Give several if the islands use different file systems."""
    json: bool = False
    """Print everything as JSON."""

    def run(self) -> int:
        """The exit code."""
        run = read_folders(*self.runs)
        report, accounts = audit_run(self.runs, events=run), accounts_of(run)
        if self.json:
            print(json.dumps(report.to_json() | token_fields(*accounts.values()), indent=1))
        else:
            print(describe(report, token_lines(accounts, {*report.missing_islands, *run.islands})))
        return 0 if report.ok else 1


Command = (
    Annotated[Prepare, tyro.conf.subcommand("prepare")]
    | Annotated[Push, tyro.conf.subcommand("push")]
    | Annotated[Verify, tyro.conf.subcommand("verify")]
    | Annotated[Inspect, tyro.conf.subcommand("inspect")]
    | Annotated[Audit, tyro.conf.subcommand("audit")]
)


def main(argv: list[str]) -> int:
    """Runs ``data`` with the arguments after it; returns the exit code. Raises UserError."""
    command = tyro.cli(
        Command,
        prog="torchtitan-diloco data",
        description=__doc__,
        args=merge_repeated(argv, ("--input", "--host")),
    )
    with interruptible():
        return command.run() or 0


def _summary(path: Path, manifest: Manifest) -> str:
    counts, tokenizer = manifest.counts, manifest.tokenizer
    rows = {
        "corpus": str(path),
        "digest": manifest.digest,
        "sequences": f"{counts.sequences} of {manifest.seq_len} tokens ({manifest.dtype})",
        "tokens": f"{counts.tokens} ({counts.dropped_tokens} more filled no whole sequence)",
        "documents": str(counts.documents),
        "tokenizer": f"{tokenizer.path} ({tokenizer.vocab_size} entries, sha256 {tokenizer.sha256[:12]})",
        "sources": ", ".join(f"{record.name} ({record.bytes} bytes)" for record in manifest.sources[:10])
        + (f", ... ({len(manifest.sources)} files)" if manifest.sources[10:] else ""),
        "size": f"{sum(record.bytes for record in manifest.files)} bytes in {len(manifest.files)} files",
    }
    return "\n".join(f"{key:<10} {value}" for key, value in rows.items())


@contextmanager
def _bar(doing: str, also: str = "", **fields: Any) -> Iterator[Callable[..., None]]:
    """Show a progress bar on a terminal and yield its update function.

    The function accepts total, completed, advance and ``fields``. ``also`` is the template of an extra column.
    """
    if not sys.stderr.isatty():
        yield lambda **_: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TimeRemainingColumn

    columns = (
        TextColumn(doing), BarColumn(), DownloadColumn(), *([TextColumn(also)] if also else []), TimeRemainingColumn()
    )  # fmt: skip
    with Progress(*columns, console=Console(stderr=True)) as bar:
        task = bar.add_task("", total=None, **fields)
        yield lambda **changed: bar.update(task, **changed)


@contextmanager
def _preparing() -> Iterator[Callable[[Progress], None]]:
    also = "{task.fields[documents]} documents, {task.fields[sequences]} sequences"
    with _bar("preparing", also, documents=0, sequences=0) as update:
        yield lambda state: update(
            completed=state.bytes_read,
            total=state.bytes_total,
            documents=state.documents,
            sequences=state.sequences,
        )
