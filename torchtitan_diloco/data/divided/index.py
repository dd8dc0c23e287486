"""The index of a divided corpus, which says what files each part has, and which parts a share has.

A divided corpus is a folder with the index and one subfolder per *part*. Each part is an ordinary corpus, made from a random
sample of the files. Every site stores part 0, the *common part*, which has the held-out text. The other parts lie side by
side on the percentiles 0 to 99, and a *share* such as "0-40" has those whose middle it covers.
"""

import hashlib
import os
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import accumulate
from pathlib import Path
from typing import Annotated, Final, Literal

import msgspec

from torchtitan_diloco.config.schema.ranges import PERCENTILES
from torchtitan_diloco.errors import Absent, UserError, os_reason
from torchtitan_diloco.outer.samples.assignment import expand

INDEX: Final = "divided_corpus.json"
COMMON: Final = 0
EVERYTHING: Final = "0-99"
PARTS: Final = 64
"""The largest number of parts."""
SHARDS: Final = 1024
"""The shards of every divided corpus, which its parts get in proportion to their sizes. Part of the sample order."""

Kind = Literal["text", "tokens", "prepared"]
"""What the files are: inputs of `data prepare`, token files, or the data files of a prepared corpus."""


class TooFewFiles(UserError):
    """A corpus cannot be divided."""


class File(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A file of the undivided corpus. A hash is "" if it is not known.

    Attributes:
        companions: The suffixes of the files that describe a token file, such as its index.
    """

    name: str
    bytes: Annotated[int, msgspec.Meta(ge=0)]
    sha256: str = ""
    index_sha256: str = ""
    companions: tuple[str, ...] = ()

    @property
    def names(self) -> list[str]:
        """Its name and those of its companions."""
        stem = self.name.rpartition(".")[0]
        return [self.name, *(stem + suffix for suffix in self.companions)]

    def contradicts(self, other: "File") -> bool:
        """Return whether the two differ in their size, or in a hash that both know."""
        hashes = (self.sha256, other.sha256), (self.index_sha256, other.index_sha256)
        return self.bytes != other.bytes or any(all(pair) and pair[0] != pair[1] for pair in hashes)


class Division(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of the index: the files of each part."""

    format: Literal[1]
    kind: Kind
    parts: Annotated[list[list[File]], msgspec.Meta(min_length=2, max_length=PARTS)]

    def __post_init__(self) -> None:
        if not all(self.sizes):
            raise ValueError("a part is empty")
        if problem := _bad_name(self.files):
            raise ValueError(problem)

    @classmethod
    def of(cls, files: Sequence[File], kind: Kind, setting: str) -> "Division":
        """Shuffle the files by their names, and group them into parts. Raises UserError if they are too few."""
        if problem := _bad_name(files):
            raise UserError(f"{setting}: {problem}; rename the file")
        least = max(1, sum(file.bytes for file in files) / PARTS)
        parts: list[list[File]] = [[]]
        size = 0
        for file in sorted(files, key=lambda file: hashlib.sha256(file.name.encode()).digest()):
            parts[-1].append(file)
            size += file.bytes
            if size >= least:
                parts.append([])
                size = 0
        rest = parts.pop()
        if len(parts) < 3:
            raise TooFewFiles(
                f"{setting}: its {len(files)} file(s) make only {len(parts)} part(s), and every site stores one of "
                "them; cut the corpus into more files, or copy all of it to each site"
            )
        parts[-1] += rest
        common = min(parts, key=_size)
        return cls(1, kind, [common, *(part for part in parts if part is not common)])

    @property
    def files(self) -> list[File]:
        return [file for part in self.parts for file in part]

    @property
    def sizes(self) -> list[int]:
        """The bytes of each part's files."""
        return list(map(_size, self.parts))

    @property
    def digest(self) -> str:
        return hashlib.sha256(msgspec.json.encode(self)).hexdigest()

    def held(self, share: str) -> list[int]:
        """Return the parts that a site with this share stores. With "", that is only the common part."""
        sizes = self.sizes[1:]
        total = sum(sizes)
        chosen = set(expand(share))
        middles = (
            PERCENTILES * (2 * end - size) // (2 * total)
            for end, size in zip(accumulate(sizes), sizes, strict=True)
        )
        return [COMMON, *(number for number, middle in enumerate(middles, 1) if middle in chosen)]

    def scaled(self, common: int, share: str = EVERYTHING) -> int:
        """Estimate a quantity of a share, such as its tokens, from that of the common part."""
        sizes = self.sizes
        return common * sum(sizes[number] for number in self.held(share)) // sizes[COMMON]


def _size(files: Sequence[File]) -> int:
    return sum(file.bytes for file in files)


def _bad_name(files: Iterable[File]) -> str:
    names = (name for file in files for name in file.names if not is_inside(name))
    return next((f"{name!r} is not a printable path below the corpus's folder" for name in names), "")


def is_inside(name: str) -> bool:
    return name.isprintable() and {"", ".", ".."}.isdisjoint(name.split("/"))


def is_divided(path: str | Path) -> bool:
    return os.path.lexists(Path(path, INDEX))


def part_folder(path: str | Path, number: int) -> Path:
    return Path(path, f"part-{number:02d}")


def typical_part(path: str) -> str:
    """Return a corpus that shows the format and the tokenizer of a source: its common part, or else itself."""
    return str(part_folder(path, COMMON)) if is_divided(path) else path


def load_division(path: str | Path, setting: str = "data.sources.path") -> Division:
    """Read the index in a folder. Raises UserError naming ``setting``."""
    file = Path(path, INDEX)
    try:
        return _parse(file.read_bytes())
    except (FileNotFoundError, NotADirectoryError) as error:
        raise Absent(
            f"{setting}: {path} has no {INDEX}, which a share needs; copy the folder that `torchtitan-diloco data "
            "divide` has written, or leave out the share"
        ) from error
    except OSError as error:
        raise UserError(f"{setting}: cannot read {file}: {os_reason(error)}") from error
    except (ValueError, msgspec.DecodeError) as error:
        raise UserError(f"{setting}: {file} is damaged ({error}); copy it from another site") from error


@lru_cache(maxsize=4)
def _parse(data: bytes) -> Division:
    return msgspec.json.decode(data, type=Division)
