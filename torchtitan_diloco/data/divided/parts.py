"""The parts of a divided corpus that a site stores: compare them with the index, and read them as one source.

That source has the same identity and shards at all sites. Each part has shards of its own, so a share is a set of shards,
and leases divide the parts that several sites store. A site knows the true size only of its own parts. The size on which all
agree is therefore an estimate from the common part.
"""

import hashlib
import os
import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import accumulate
from pathlib import Path

import numpy as np
import numpy.typing as npt

from torchtitan_diloco.data.corpus import Samples, Sequences, read_mixed
from torchtitan_diloco.data.divided.index import COMMON, SHARDS, Division, File, load_division, part_folder
from torchtitan_diloco.data.manifest import FileRecord, Manifest, load_manifest, verify_sizes
from torchtitan_diloco.data.reading.streams import Part
from torchtitan_diloco.data.selection import copies
from torchtitan_diloco.data.stamp import verify_once
from torchtitan_diloco.data.tokens.formats import TokenFile
from torchtitan_diloco.data.tokens.listing import SETTING
from torchtitan_diloco.data.tokens.source import TokenSource, repeated_text
from torchtitan_diloco.errors import Absent, Finding, UserError
from torchtitan_diloco.util.units import first_names

NAMED = 5
"""Files or parts in one message."""


def checked_parts(
    path: str | Path, share: str, setting: str = SETTING, *, scan: bool = False
) -> dict[int, Path]:
    """Return the folders of a share's parts, by number.

    Args:
        scan: Hash the files that have no stamp. Otherwise, only their names and sizes are compared.

    Raises:
        UserError: A part or one of its files is missing, or is not the one in the index.
    """
    division = load_division(path, setting)
    folders = {number: part_folder(path, number) for number in held_parts(division, share, setting)}
    if missing := [folder.name for folder in folders.values() if not os.path.isdir(folder)]:
        raise Absent(
            f"{setting}: {path} lacks {first_names(missing, NAMED)} of its share; fetch them with `torchtitan-diloco "
            f"data push` or `data prepare`, and --share {shlex.quote(share or 'SHARE')}"
        )
    for number in folders:
        check_part(path, division, number, setting, scan=scan)
    return folders


def held_parts(division: Division, share: str, setting: str) -> list[int]:
    """Like `Division.held`. Raises UserError for a share that falls between two parts."""
    numbers = division.held(share)
    if share and numbers == [COMMON]:
        raise UserError(
            f'{setting}: the share "{share}" has none of the {len(division.parts)} parts; widen it'
        )
    return numbers


def missing_parts(path: str | Path, division: Division, share: str, setting: str) -> list[int]:
    """Return the parts of a share that have no folder. Raises UserError if another is damaged, as after a purge."""
    numbers = held_parts(division, share, "--share")
    missing = [number for number in numbers if not part_folder(path, number).exists()]
    for number in () if COMMON in missing else numbers:  # the others are compared with the common part
        if number not in missing:
            check_part(path, division, number, setting, scan=False)
    return missing


def check_part(path: str | Path, division: Division, number: int, setting: str, *, scan: bool) -> None:
    """Raise UserError unless a part has the files in the index, and was prepared as the common part was."""
    try:
        _compare_part(path, division, number, setting, scan=scan)
    except UserError as error:
        raise type(error)(
            f"{error}. To fetch the part again, remove {part_folder(path, number)}, and repeat `data push`, or `data files` "
            "and `data prepare`, with --share"
        ) from error


def _compare_part(path: str | Path, division: Division, number: int, setting: str, *, scan: bool) -> None:
    folder = part_folder(path, number)
    if division.kind == "tokens":
        source = TokenSource(folder, setting)
        found = token_entries(source.verify() if scan else source.describe(), folder)
        require_files(division.parts[number], found, folder, setting)
        return
    manifest = (verify_once if scan else verify_sizes)(folder, setting=setting)
    require_inputs(division.parts[number], manifest.sources, folder, setting)
    common = load_manifest(part_folder(path, COMMON), setting=setting)
    known_settings = {manifest.tokenizer.settings_sha256, common.tokenizer.settings_sha256} - {""}
    if _options(manifest) != _options(common) or len(known_settings) > 1:
        raise UserError(
            f"{setting}: {folder} was prepared with another --tokenizer, --seq-len, --bos, --text-key or --format than "
            f"{part_folder(path, COMMON)}; remove it, and prepare it with the same options"
        )


def _options(manifest: Manifest) -> tuple[object, ...]:
    tokenizer = manifest.tokenizer
    return tokenizer.sha256, tokenizer.bos_id, manifest.seq_len, manifest.text_key, manifest.input_format


def repeats_across_parts(
    path: str | Path, folders: Mapping[int, Path], share: str, setting: str = SETTING
) -> str:
    """Say which text is twice in these verified parts, as a check of the undivided corpus would; "" if none is."""
    division = load_division(path, setting)
    divide_again = "divide the corpus again without the copies"
    if division.kind == "tokens":
        sources = {number: TokenSource(folder, setting) for number, folder in folders.items()}
        if sources[COMMON].file_list.is_accepted():
            return ""
        # Folders and numbered series show only under the names that the files had in the undivided corpus.
        files = {
            number: [replace(file, path=file.path.relative_to(folders[number])) for file in source.describe()]
            for number, source in sources.items()
        }
        found = next(repeated_text([file for part in files.values() for file in part], files[COMMON]), None)
        accept = (
            f"torchtitan-diloco data verify {shlex.quote(str(path))} --share {shlex.quote(share)} --accept"
        )
        remedy = f"{divide_again}, or run `{accept}` if the files are sound"
        return Finding(f"{setting}: in {path}, {found.message}", remedy) if found else ""
    # A list may have lacked the hashes that the manifests have.
    manifests = {number: load_manifest(folder, setting=setting) for number, folder in folders.items()}
    inputs = {
        number: [
            replace(record, name=file.name)
            for record, file in zip(one.sources, division.parts[number], strict=True)
        ]
        for number, one in manifests.items()
    }
    whole = manifests[COMMON].input_format == "file"
    found = copies([file for part in inputs.values() for file in part], inputs[COMMON], whole=whole)
    return (
        Finding(f"{setting}: in {path}, {found.message}", divide_again)
        if found and found.severity == "error"
        else ""
    )


def token_entries(files: Iterable[TokenFile], root: Path) -> list[File]:
    return [
        File(file.path.relative_to(root).as_posix(), file.size, file.sha256, file.index_sha256)
        for file in files
    ]


def require_inputs(listed: Sequence[File], records: Sequence[FileRecord], where: Path, setting: str) -> None:
    """Like `require_files` for a manifest's inputs, which are in the index's order, but lack their folders."""
    names = [file.name for file in listed]
    if [Path(name).name for name in names] != [record.name for record in records]:
        names = [record.name for record in records]
    found = [File(name, record.bytes, record.sha256) for name, record in zip(names, records, strict=True)]
    require_files(listed, found, where, setting)


def require_files(listed: Sequence[File], found: Sequence[File], where: Path, setting: str) -> None:
    """Raise UserError naming the files that are missing, foreign or changed."""
    wanted = {file.name: file for file in listed}
    here = {file.name: file for file in found}
    problems = {
        "lacks": wanted.keys() - here.keys(),
        "has the foreign file(s)": here.keys() - wanted.keys(),
        "has other contents in": {
            name for name in wanted.keys() & here.keys() if wanted[name].contradicts(here[name])
        },
    }
    if clauses := [
        f"{verb} {first_names(sorted(names), NAMED)}" for verb, names in problems.items() if names
    ]:
        raise UserError(
            f"{setting}: {where} {' and '.join(clauses)}, compared with the index of the divided corpus; use the "
            "original files, and no others"
        )


class DividedCorpus:
    """The opened ``parts`` of the divided corpus at ``path``, by number.

    Its length is that of the whole corpus, whereas `read` numbers the sequences of these parts, one part after another.
    """

    def __init__(self, path: str, division: Division, parts: Mapping[int, Samples]) -> None:
        self._path = path
        self._division = division
        self.parts = dict(parts)
        common = parts[COMMON]
        # The common part stands for the tokenizer, the sequence length and the options of `data prepare`.
        self.digest = hashlib.sha256(f"divided {division.digest} {common.digest}".encode()).hexdigest()
        self.vocab_size = max(part.vocab_size for part in parts.values())
        self.suspicions = next(filter(None, (getattr(part, "suspicions", "") for part in parts.values())), "")
        """See `TokenSource.suspicions`."""
        self._length = division.scaled(len(common))
        self._weights = [size * len(common) for size in division.sizes]
        self._firsts = np.cumsum([0, *map(len, parts.values())])

    def __len__(self) -> int:
        return self._length

    def read(self, ids: npt.NDArray[np.int64]) -> Sequences:
        part = np.searchsorted(self._firsts, ids, side="right") - 1
        return read_mixed(list(self.parts.values()), part, ids - self._firsts[part])

    def scaled(self, common: int) -> int:
        """Estimate a quantity of the whole corpus from that of its common part."""
        return self._division.scaled(common)

    def require_held_out(self, count: int) -> None:
        """Raise UserError unless the common part can spare so many sequences, and still fill its shards."""
        most = len(self.parts[COMMON]) // 2
        if count > most:
            raise UserError(
                f"data.held_out: asks for {count} sequences of {self._path}, but the part that all sites store can "
                f"spare only {most}; lower it below {most / len(self):.3g}"
            )

    def for_training(self, common: Samples, digest: str) -> "DividedCorpus":
        """Return the corpus without its held-out sequences. ``common`` is the rest of the common part."""
        training = DividedCorpus(self._path, self._division, self.parts | {COMMON: common})
        training.digest = digest
        training._length = len(self) - len(self.parts[COMMON]) + len(common)
        training._weights = [self._division.sizes[COMMON] * len(common), *self._weights[1:]]
        return training

    def layout(self) -> tuple[Part, ...]:
        """Return the shards of each stored part. Raises UserError if one of them would be empty."""
        counts = _apportion(SHARDS, self._weights)
        firsts = [0, *accumulate(counts)]
        parts = tuple(Part(firsts[number], counts[number], len(one)) for number, one in self.parts.items())
        if len(self) < SHARDS or any(part.samples < part.shards for part in parts):
            raise UserError(
                f"data.sources.divided: {self._path} has only about {len(self)} sequences, too few for the {SHARDS} "
                "shards of a divided corpus; give the source another path, without divided or share"
            )
        return parts


def _apportion(total: int, weights: Sequence[int]) -> list[int]:
    """Divide ``total`` in proportion to the weights, by the largest remainders."""
    quotas = [divmod(total * weight, sum(weights)) for weight in weights]
    counts = [count for count, _ in quotas]
    for index in sorted(range(len(quotas)), key=lambda index: -quotas[index][1])[: total - sum(counts)]:
        counts[index] += 1
    return counts
