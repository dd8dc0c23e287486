"""Read the parts that a site stores as one source, which has the same identity and shards at all sites.

Each part has shards of its own, so a share is a set of shards, and leases divide the parts that several sites store. A
site knows the true size only of its own parts. The size on which all agree is therefore an estimate from the common part.
"""

import hashlib
from collections.abc import Mapping, Sequence
from itertools import accumulate

import numpy as np
import numpy.typing as npt

from torchtitan_diloco.data.corpus import Sequences
from torchtitan_diloco.data.divided.index import COMMON, SHARDS, Division
from torchtitan_diloco.data.joined import Samples, read_mixed
from torchtitan_diloco.data.reading.streams import Part
from torchtitan_diloco.errors import UserError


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
                f"data.sources.share: {self._path} has only about {len(self)} sequences, too few for the {SHARDS} "
                "shards of a divided corpus; use the undivided corpus"
            )
        return parts


def _apportion(total: int, weights: Sequence[int]) -> list[int]:
    """Divide ``total`` in proportion to the weights, by the largest remainders."""
    quotas = [divmod(total * weight, sum(weights)) for weight in weights]
    counts = [count for count, _ in quotas]
    for index in sorted(range(len(quotas)), key=lambda index: -quotas[index][1])[: total - sum(counts)]:
        counts[index] += 1
    return counts
