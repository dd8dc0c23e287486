"""``torchtitan-diloco data``: prepare, verify and inspect corpora, and audit what a run did with them."""

import json
import os
import socket
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, fields, replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal

import numpy as np
import tyro

from torchtitan_diloco.cli.arguments import (
    ISLAND_ID,
    Parser,
    shown,
    shown_as_output,
)
from torchtitan_diloco.cli.data_show import Show
from torchtitan_diloco.cli.sources import run_folders
from torchtitan_diloco.cli.stdio import warn
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.expansion import require_expanded
from torchtitan_diloco.config.parsing.reader import island_configs
from torchtitan_diloco.config.schema.diloco import Bos, InputFormat
from torchtitan_diloco.config.schema.ranges import SHARE_FORM, is_share
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.auditing.audit import audit_run, describe_report
from torchtitan_diloco.data.corpus import first_tokens
from torchtitan_diloco.data.divided.building import (
    default_format_of_parts,
    divide,
    divide_listed,
    prepare_share,
)
from torchtitan_diloco.data.divided.changes import changes_of
from torchtitan_diloco.data.divided.index import (
    COMMON,
    Division,
    is_divided,
    load_division,
    part_folder,
)
from torchtitan_diloco.data.divided.parts import NAMED, checked_parts, missing_parts, repeats_across_parts
from torchtitan_diloco.data.input_hashes import InputHashes
from torchtitan_diloco.data.manifest import FileRecord
from torchtitan_diloco.data.preparing.bos import default_bos
from torchtitan_diloco.data.preparing.formats import Format
from torchtitan_diloco.data.preparing.prepare import Manifest, Progress, load_manifest, prepare
from torchtitan_diloco.data.preparing.sources import EVERY_FILE, Choice, SettingNames
from torchtitan_diloco.data.preparing.tokenizer_files import locate_tokenizer
from torchtitan_diloco.data.selection import FORMATS
from torchtitan_diloco.data.site.progress import Group
from torchtitan_diloco.data.stamp import open_corpus, verify_once
from torchtitan_diloco.data.tokens.formats import TokenFile, recorded_tokenizer
from torchtitan_diloco.data.tokens.listing import Location, is_token_source
from torchtitan_diloco.data.tokens.megatron import read_index
from torchtitan_diloco.data.tokens.reader import (
    Vocabulary,
    decoded_text,
    first_ids,
    require_tokenizer,
    tokenizer_warnings,
    vocabulary_of,
)
from torchtitan_diloco.data.tokens.source import TokenSource, described_files
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.tokens import accounts_of, token_fields, token_lines
from torchtitan_diloco.slurm.sites.profiles import load_site, site_here
from torchtitan_diloco.util import units
from torchtitan_diloco.workflows.init.transfer import Files, Place, Transfer
from torchtitan_diloco.workflows.run.signals import interruptible

_FLAGS = SettingNames(input="--input", output="--output", tokenizer="--tokenizer", seq_len="--seq-len")
_OF_A_FILE = ("file", "island", "site", "submit", "only")


@dataclass(kw_only=True, slots=True)
class Prepare:
    """Make a site's data from the run's file, or one corpus from options.

    With FILE, it downloads, prepares and verifies all that one island reads. The tasks of a Slurm array divide that work.

    Without FILE, it needs --input, --tokenizer, --seq-len and --output. A file of code or Markdown is one document, and in
    other text, blank lines separate the documents. A JSONL file has one document per line, and a table has one per row.

    A command that was interrupted or has failed resumes when you run it again, if the input exceeds 16 MiB.
    """

    file: Annotated[Path | None, tyro.conf.Positional, shown("FILE", "none")] = None
    """The run's TOML file."""
    island: Annotated[int | None, shown("N", "the only island, or the only one at --site"), ISLAND_ID] = None
    """With FILE, the island whose data to make."""
    site: Annotated[str | None, shown("SITE", "as for `slurm submit`")] = None
    """With FILE, the name of the cluster's site profile."""
    submit: tyro.conf.FlagCreatePairsOff[bool] = False
    """With FILE, only download here, and leave the rest to a Slurm job, for which `slurm submit` makes the chain wait."""
    only: Annotated[Group | None, shown("GROUP", "both")] = None
    """With FILE, make only the sources that are needed `now`, or only the optional ones, which are for `later`."""
    input: Annotated[tuple[str, ...], shown("SOURCE...", "none")] = ()
    """The text to read: files (which may be compressed), folders, quoted globs, hf:DATASET[:CONFIG[:SPLIT]] or
    bundled:kjv.
    """
    tokenizer: Annotated[str, shown("TOKENIZER", "none")] = ""
    """A Hugging Face tokenizer, given as its folder, its tokenizer.json or its Hub name (OWNER/NAME); or
    bundled:bpe2048.
    """
    seq_len: Annotated[int | None, shown("N", "none")] = None
    """Tokens per sequence. It must equal training.seq_len of the runs that read the corpus."""
    output: Annotated[Path | None, shown_as_output("FOLDER", "none")] = None
    """The corpus folder to create."""
    text_key: Annotated[str, shown("KEY")] = "text"
    """The JSONL key or table column that contains the text."""
    format: Annotated[InputFormat | None, shown("FORMAT", "detected for each file")] = None
    """Format of the input, such as `jsonl` or `csv`. `file` makes each text file one document, and `lines` each line.
    `auto` detects the format, but also cuts code and Markdown at blank lines.
    """
    bos: Annotated[Literal["always", "tokenizer"] | None, shown("RULE", "`tokenizer` for a new corpus")] = (
        None
    )
    """`always` begins each document with the BOS token that the tokenizer names. `tokenizer` does so only if the tokenizer
    adds it to a prompt too, so that an export keeps the original tokenizer. Without this option, a corpus that exists, is
    unfinished or was purged at --output keeps its rule.
    """
    jobs: Annotated[int | None, shown("N", "one per core")] = None
    """Number of tokenizer processes."""
    max_bad_rows: Annotated[int, shown("N")] = 0
    """Skip and list up to this many malformed rows of JSON, CSV or tables, counted over all files."""
    share: Annotated[str, shown("SHARE", "none")] = ""
    """Make only the missing parts of this share, such as 0-40. The output is then a folder of `data divide`, and the input
    is the folder with the files that `data files` lists. Token files are linked, not tokenized.
    """

    def run(self, overrides: Sequence[str] = ()) -> None:
        given = [each.name for each in fields(self) if getattr(self, each.name) != each.default]
        if self.file:
            if extra := [name for name in given if name not in (*_OF_A_FILE, "jobs", "max_bad_rows")]:
                raise UserError(
                    f"{_flags(extra)}: the run's file describes the data; leave this out, or FILE"
                )
            self.prepare_site(self.file, overrides)
            return
        if extra := [name for name in given if name in _OF_A_FILE]:
            raise UserError(f"{_flags(extra)}: needs the run's file; give that first")
        if overrides:
            raise UserError(f"{overrides[0]}: is a setting of a run; give the run's file first")
        if missing := [name for name in ("input", "tokenizer", "seq_len", "output") if name not in given]:
            raise UserError(f"{_flags(missing)}: missing; give that, or only the run's file")
        assert self.output is not None
        has_parts = bool(self.share) or is_divided(self.output)
        if has_parts:
            _checked_share(self.share)
            _require_same_text(self.input[0], self.output, whole=self.format == "file")
        prepare_one = partial(self._prepare, bos=self.bos or self._default_bos(self.output))
        if not has_parts:
            manifest = prepare_one(self.input, self.output, lambda records: None, self.format)
            print(_summary(self.output, manifest))
            return
        tokenize = partial(
            prepare_one,
            form=self.format or default_format_of_parts(self.output),
            choice=Choice(hashes=InputHashes.of_corpus(self.output, is_shared=True)),
        )
        parts = prepare_share(self.input, self.output, self.share, tokenize)
        print(f"{self.output}: the {len(parts)} parts of the share {self.share} are ready")

    def _default_bos(self, output: Path) -> Bos:
        with _as_tokenizer_flag():
            tokenizer = locate_tokenizer(self.tokenizer, _FLAGS.tokenizer)
            return default_bos(output, tokenizer, partial(print, file=sys.stderr))

    def prepare_site(self, file: Path, overrides: Sequence[str]) -> dict[str, str]:
        """Make the island's data, and return the digests by path, except for those that a job has yet to make."""
        # These import HTTP clients and all checks, which the other subcommands do not need.
        from torchtitan_diloco.cli.preflight import island_of
        from torchtitan_diloco.cli.slurm import site_of
        from torchtitan_diloco.data.site.building import Builder
        from torchtitan_diloco.slurm.job import Job
        from torchtitan_diloco.slurm.preparation import note_later_failure, submit_preparation
        from torchtitan_diloco.slurm.script import preparation_script, script_paths
        from torchtitan_diloco.workflows.check.hub_defaults import with_defaults_of_hub
        from torchtitan_diloco.workflows.run.site_data import SiteData

        resolved = with_defaults_of_hub(load_config(file, overrides).with_model())
        if self.site:
            load_site(self.site, file)  # report an unknown site before selecting the island
        island = island_of(resolved.config, self._island_in(resolved.config, file), self.site).island.id
        report = partial(print, file=sys.stderr, flush=True)
        builder = partial(
            Builder, jobs=self.jobs, max_bad_rows=self.max_bad_rows, report=report, watch=_preparing
        )
        data = SiteData(resolved, island, builder, report, self.only)

        def queue_job(group: Group) -> None:
            job = Job.of_island(data.config, load_site(site_of(self.site, file, data.config), file))
            require_expanded(data.config, script_paths(job))
            data.fetch(group)
            arguments = [*overrides, f"--only={group}", f"--max-bad-rows={self.max_bad_rows}"]
            arguments += [f"--jobs={self.jobs}"] if self.jobs else []
            render = partial(
                preparation_script, job, file, arguments, resolved.expanded, resolved.written_paths
            )
            submit_preparation(job, render, print, group)

        digests: dict[str, str] = {}
        for group in data.groups:
            try:
                if self.submit and not data.is_ready(group):
                    queue_job(group)
                    continue
                ready = data.prepare(group)
            except UserError as error:
                if not (self.submit and group == "later"):
                    raise
                # A script may submit the chain only after this command has succeeded.
                note_later_failure(data.config, error)
                warn(f"the data for later is not prepared, which does not hold up the training: {error}")
                continue
            for path, digest in ready.items():
                print(f"{path} is ready; digest {digest[:12]}")
            digests |= ready
        if not data.config.data.sources:
            print(f"{file} has no [[data.sources]] to prepare")
        return {path: digests[path] for path in data.config.data.paths if path in digests}

    def _island_in(self, run: RunConfig, file: Path) -> int:
        """Return the island that the options or the hostname select. Any will do if all read the same data."""
        if self.island is not None:
            return self.island
        site = self.site or site_here(socket.getfqdn(), file)
        here = [table.id for table in run.islands if table.site == site]
        if len(here) == 1:
            return here[0]
        first, *others = island_configs(run)
        is_alike = all(other.data == first.data and other.model == first.model for other in others)
        # The chain that waits for a job is that of one island.
        if not is_alike or (self.submit and len(run.island_ids) > 1):
            raise UserError(f"--island: specify which island this is ({', '.join(map(str, run.island_ids))})")
        return first.island.id

    def _prepare(
        self,
        inputs: Sequence[str | Path],
        output: Path,
        check: Callable[[Sequence[FileRecord]], None],
        form: Format | None,
        *,
        bos: Bos,
        choice: Choice = EVERY_FILE,
    ) -> Manifest:
        assert self.seq_len is not None
        with _preparing() as progress:
            return prepare(
                inputs,
                self.tokenizer,
                self.seq_len,
                output,
                check_inputs=check,
                text_key=self.text_key,
                progress=progress,
                settings=_FLAGS,
                jobs=self.jobs,
                input_format=form,
                bos=bos,
                choice=choice,
                max_bad_rows=self.max_bad_rows,
                report=lambda message: print(message, file=sys.stderr),
            )


@dataclass(kw_only=True, slots=True)
class Divide:
    """Divide a corpus into random parts by its files, so that each site stores only a share of it.

    The output gets an index, of which every site needs a copy. Token files and the files of a prepared corpus are also
    linked into the parts. Text becomes parts with `data prepare`.
    """

    input: Annotated[str, shown("CORPUS", "none")] = ""
    """A prepared corpus, or a folder or quoted pattern of token files or of inputs for `data prepare`."""
    list: Annotated[Path | None, shown("FILE", "none")] = None
    """Instead of --input, a list of files that need not be on this machine. Each line has a file's size in bytes and its
    relative path, with an optional SHA-256 before them.
    """
    output: Annotated[Path, shown_as_output("FOLDER")]
    """The folder to create, which is then the path of the source."""
    accept: tyro.conf.FlagCreatePairsOff[bool] = False
    """With --list, take all its files, although they look like several formats, splits, subsets or copies."""

    def run(self) -> None:
        if bool(self.input) == bool(self.list):
            raise UserError("--input, --list: give exactly one of them")
        if self.list:
            division = divide_listed(self.list, self.output, accept=self.accept)
        elif self.accept:
            raise UserError("--accept: applies only to --list; give --input a quoted pattern instead")
        else:
            division = divide(self.input, self.output)
        print(_division_summary(self.output, division))


@dataclass(kw_only=True, slots=True)
class ListFiles:
    """List the files from which a share of a divided corpus is made, one per line, to download them."""

    path: Annotated[Path, tyro.conf.Positional, shown("CORPUS")]
    """The folder that `data divide` has written. The parts that it already holds are left out."""
    share: Annotated[str, shown("SHARE")]
    """The site's share, such as 0-40."""

    def run(self) -> None:
        """Prints paths relative to the undivided corpus. A token file is followed by its index."""
        division = load_division(self.path, "CORPUS")
        missing = missing_parts(self.path, division, _checked_share(self.share), "CORPUS")
        for file in (file for number in missing for file in division.parts[number]):
            print(*file.names, sep="\n")


@dataclass(kw_only=True, slots=True)
class Push:
    """Copy corpora, tokenizers or checkpoints to a cluster with rsync. Run the same command to resume."""

    paths: Annotated[tuple[Path, ...], tyro.conf.Positional, shown("PATH...")]
    """The folders or files to copy. A token file, or a quoted pattern of them, is copied with its index."""
    site: Annotated[str, shown("SITE")]
    """Name of the cluster's site profile."""
    to: Annotated[str, shown_as_output("FOLDER")]
    """Absolute path of the destination folder on the cluster. Each PATH keeps its name below that folder."""
    host: Annotated[tuple[str, ...], shown("[USER@]HOST...", "those of the site profile")] = ()
    """The cluster's hosts that receive the copy."""
    streams: Annotated[int, shown("N")] = 8
    """Number of parallel connections. Between centres, one often carries 15 MB/s, while 32 carried 450 MB/s."""
    share: Annotated[str, shown("SHARE", "everything")] = ""
    """Copy only this share of each PATH, such as 0-40. Each must be a divided corpus."""

    def run(self) -> None:
        place = Place.at(load_site(self.site), self.to, self.host)
        for path, files in [
            (path, Files.of(path, self.share and _checked_share(self.share))) for path in self.paths
        ]:
            if (
                not files.lists
                and not Location.of(path).is_single
                and is_token_source(path)
                and described_files(path)
            ):
                warn(
                    f"{path} has no file list, so a partial copy would look complete; `data verify` writes one"
                )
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
    """Read every byte of a corpus and compare it with its manifest or file list, or with its copy on a cluster.

    Without --site, the result is stored, so that jobs need not verify the corpus again. After an interruption
    or an error, the same command reads only the files that are left or have changed.
    """

    path: Annotated[Path, tyro.conf.Positional, shown("CORPUS")]
    """A prepared corpus, or token files: one file, a folder or a quoted pattern. With --site, any folder or file."""
    site: Annotated[str | None, shown("SITE", "compare with the manifest")] = None
    """Compare with the copy on the cluster that has this site profile."""
    to: Annotated[str, shown_as_output("FOLDER", "none")] = ""
    """With --site, the destination folder that was given to `data push`. Nothing is written there."""
    host: Annotated[tuple[str, ...], shown("[USER@]HOST...", "those of the site profile")] = ()
    """With --site, the cluster's hosts that read the copy."""
    update: tyro.conf.FlagCreatePairsOff[bool] = False
    """Accept token files that were added, removed or changed since the first verification, and store a new file list."""
    accept: tyro.conf.FlagCreatePairsOff[bool] = False
    """Declare token files sound although they look half written, cut off, repeated or still in transfer."""
    tokenizer: Annotated[str, shown("TOKENIZER", "none")] = ""
    """Also check that this tokenizer can have made every file."""
    share: Annotated[str, shown("SHARE", "none")] = ""
    """The share of a divided corpus to verify, such as 0-40."""

    def run(self) -> None:
        if self.share or is_divided(self.path):
            _checked_share(self.share)
        if self.share and not self.site:
            self._verify_share()
            return
        for flag, is_given in (("--update", self.update), ("--accept", self.accept)):
            if is_given and (self.site or not is_token_source(self.path)):
                raise UserError(f"{flag}: applies only to token files on this machine; leave it out")
        if self.tokenizer and self.site:
            raise UserError("--tokenizer: applies only to a corpus on this machine; leave it out")
        if self.site:
            files, place = Files.of(self.path, self.share), Place.at(load_site(self.site), self.to, self.host)
            if wrong := Transfer(files, place, 4).differing():
                raise UserError(
                    f"{place.folder}{files.below}: {', '.join(wrong)} missing or different; run `data push` again"
                )
            print(f"{place.folder}{files.below}: {len(files.names)} files, all identical")
            return
        vocabulary = _vocabulary(self.tokenizer)
        if is_token_source(self.path):
            self._verify_token_files(vocabulary)
            return
        _require_own_tokenizer(load_manifest(self.path, setting="CORPUS"), vocabulary)
        manifest = verify_once(self.path, setting="CORPUS", force=True)
        # Opening counts the sequences, which detects an incomplete file list, and stores the layout.
        open_corpus(self.path, setting="CORPUS", force=True)
        size = sum(record.bytes for record in manifest.files)
        print(
            f"{self.path}: {len(manifest.files)} files, {size} bytes, all match the manifest; digest {manifest.digest}"
        )

    def _verify_share(self) -> None:
        if self.update:
            raise UserError(
                "--update: the files of a divided corpus are fixed; divide the changed corpus again"
            )
        for folder in checked_parts(self.path, self.share, "CORPUS").values():
            # The index decides which token files belong to a part, so a repaired file replaces its entry in the file list.
            replace(self, path=folder, share="", update=is_token_source(folder)).run()
        folders = checked_parts(self.path, self.share, "CORPUS")  # the hashes are known now
        if repeats := repeats_across_parts(self.path, folders, self.share, "CORPUS"):
            if is_token_source(folders[COMMON]):  # --accept overrules that
                raise UserError(repeats)
            _warn([repeats])
        print(f"{self.path}: the share {self.share} matches the index")

    def _verify_token_files(self, vocabulary: Vocabulary | None) -> None:
        source = TokenSource(self.path, "CORPUS", update=self.update, accept=self.accept)
        files = source.verify(force=True)
        if suspicions := source.suspicions(files):
            raise UserError(suspicions)
        if vocabulary:
            with _as_tokenizer_flag():
                require_tokenizer(files, vocabulary, self.tokenizer, "CORPUS")
            _warn(tokenizer_warnings(files, vocabulary, most=len(files)))
        source.record(files)
        largest = max(file.largest for file in files)
        verdict = "accepted as sound" if source.file_list.is_accepted() else "no damage found"
        print(f"{self.path}: {_token_summary(files)}, {verdict}; largest id {largest}")


@dataclass(slots=True)
class Inspect:
    """Show a corpus's size, tokenizer and digest, and the start of its text."""

    path: Annotated[Path, tyro.conf.Positional, shown("CORPUS")]
    """A prepared corpus, or token files: one file, a folder or a quoted pattern."""
    tokenizer: Annotated[str, shown("TOKENIZER", "the recorded one, if it is on this machine")] = ""
    """The tokenizer with which to decode the sample."""

    def run(self) -> None:
        """Reads only the manifest or the headers of token files, and a few tokens."""
        if is_divided(self.path):
            print(_division_summary(self.path, load_division(self.path, "CORPUS")))
            if (common := part_folder(self.path, COMMON)).exists():
                replace(self, path=common).run()
            return
        vocabulary = _vocabulary(self.tokenizer)
        if is_token_source(self.path):
            source = TokenSource(self.path, "CORPUS")
            files = source.describe()
            first = max(files, key=lambda file: file.tokens)
            print(f"{self.path}: {_token_summary(files)}")
            if recorded := recorded_tokenizer(first):
                print(f"tokenizer  {recorded!r}")
            vocabulary = vocabulary or _local_vocabulary(recorded)
            _warn([source.suspicions(files), *(tokenizer_warnings(files, vocabulary) if vocabulary else ())])
            ids = first_ids(first)
        else:
            manifest = load_manifest(self.path, setting="CORPUS")
            _require_own_tokenizer(manifest, vocabulary)
            print(_summary(self.path, manifest))
            vocabulary = vocabulary or _local_vocabulary(manifest.tokenizer.path)
            if vocabulary and vocabulary.sha256 != manifest.tokenizer.sha256:
                vocabulary = None
            ids = first_tokens(self.path, manifest)
        if ids:
            print(
                f"sample     {decoded_text(ids, vocabulary)}{'' if vocabulary else ' (--tokenizer decodes them)'}"
            )


@dataclass(slots=True)
class Audit:
    """Count the samples that a run consumed, lost, repeated and deferred, per source and epoch, and its merged tokens.

    Exits with 1 if a sample was consumed twice in one epoch, or if the islands' ledgers conflict. Text that was repeated
    while other text is unread is reported, with exit code 0.
    """

    runs: Annotated[tuple[Path, ...], tyro.conf.Positional, shown("RUN...")]
    """The run's folder or TOML file. Give several folders if the islands use different file systems."""
    json: bool = False
    """Print the result as JSON."""

    def run(self) -> int:
        folders = [folder for given in self.runs for folder in run_folders(given)]
        run = read_folders(*folders)
        report, accounts = audit_run(folders, events=run), accounts_of(run)
        if self.json:
            print(json.dumps(report.to_json() | token_fields(*accounts.values()), indent=1))
        else:
            print(describe_report(report, token_lines(accounts, {*report.missing_islands, *run.islands})))
        return 0 if report.ok else 1


Command = (
    Annotated[Prepare, tyro.conf.subcommand("prepare")]
    | Annotated[Divide, tyro.conf.subcommand("divide")]
    | Annotated[ListFiles, tyro.conf.subcommand("files")]
    | Annotated[Push, tyro.conf.subcommand("push")]
    | Annotated[Verify, tyro.conf.subcommand("verify")]
    | Annotated[Inspect, tyro.conf.subcommand("inspect")]
    | Annotated[Audit, tyro.conf.subcommand("audit")]
    | Annotated[Show, tyro.conf.subcommand("show")]
)
PARSER = Parser[Any]("data", Command, with_settings=Prepare)


def main(argv: list[str]) -> int:
    command, overrides = PARSER.parse(argv)
    with interruptible():
        code = command.run(overrides) if overrides else command.run()
    return code or 0


def _flags(names: Iterable[str]) -> str:
    return ", ".join(f"--{name.replace('_', '-')}" for name in names)


@contextmanager
def _as_tokenizer_flag() -> Iterator[None]:
    """Name the flag in errors that name a run's setting."""
    try:
        yield
    except UserError as error:
        raise UserError(str(error).replace("model.hf_assets_path", "--tokenizer")) from error


def _vocabulary(given: str) -> Vocabulary | None:
    with _as_tokenizer_flag():
        return vocabulary_of(locate_tokenizer(given, "--tokenizer")) if given else None


def _local_vocabulary(recorded: str) -> Vocabulary | None:
    """Load the tokenizer that a corpus names, without downloading anything."""
    if recorded.startswith("bundled:") or os.path.exists(recorded):
        with suppress(UserError):
            return _vocabulary(recorded)
    return None


def _require_own_tokenizer(manifest: Manifest, vocabulary: Vocabulary | None) -> None:
    if vocabulary and vocabulary.sha256 != manifest.tokenizer.sha256:
        raise UserError(
            f"--tokenizer: the corpus was prepared with another one; give {manifest.tokenizer.path}"
        )


def _warn(warnings: Iterable[str]) -> None:
    for warning in filter(None, warnings):
        warn(warning)


def _checked_share(share: str) -> str:
    if not is_share(share):
        raise UserError(f"--share: is {share!r}, but a divided corpus needs {SHARE_FORM}")
    return share


def _require_same_text(given: str, corpus: Path, *, whole: bool) -> None:
    """Raise UserError if an input file has changed since its part was made."""
    if is_divided(corpus) and (names := changes_of(given, corpus, EVERY_FILE, whole=whole).outdated):
        raise UserError(
            f"--input: {given} has other contents in {units.first_names(names, NAMED)} than the parts of {corpus} "
            "were made from; divide it again into another folder, or restore the earlier files"
        )


def _division_summary(path: Path, division: Division) -> str:
    sizes = division.sizes
    here = sum(part_folder(path, number).exists() for number in range(len(sizes)))
    return (
        f"{path}: {sum(map(len, division.parts))} files of {units.size(sum(sizes))} in {len(sizes)} parts, of which "
        f"{here} are here; every site stores the first, which is {sizes[COMMON] / sum(sizes):.1%} of the corpus; index "
        f"{division.digest[:12]}"
    )


def _token_summary(files: Sequence[TokenFile]) -> str:
    first = max(files, key=lambda file: file.tokens)
    kind = FORMATS[first.path.suffix] + (" corpus" if len(files) == 1 else f" corpus of {len(files)} files")
    documents = "" if first.documents is None else f"{sum(file.documents or 0 for file in files)} documents, "
    if len(files) == 1 and first.path.suffix == ".bin":
        sequences = len(read_index(first.path.with_suffix(".idx"), setting="CORPUS").lengths)
        documents = f"{first.documents} documents in {sequences} sequences, "
    return f"{kind}, {documents}{sum(file.tokens for file in files)} tokens ({np.dtype(first.dtype).name})"


def _summary(path: Path, manifest: Manifest) -> str:
    counts, tokenizer = manifest.counts, manifest.tokenizer
    rows = {
        "corpus": str(path),
        "digest": manifest.digest,
        "sequences": f"{counts.sequences} of {manifest.seq_len} tokens ({manifest.dtype})",
        "tokens": f"{counts.tokens} ({counts.dropped_tokens} more were dropped, because they did not fill a sequence)",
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
