"""Carry a run's stream positions over to a branch, whose sources, sequence length or sample order may differ."""

from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from torchtitan_diloco.data.divided.index import SHARDS, is_divided, load_division, typical_part
from torchtitan_diloco.data.manifest import load_manifest
from torchtitan_diloco.data.reading.streams import shard_size
from torchtitan_diloco.data.tokens.listing import is_token_source
from torchtitan_diloco.data.tokens.source import TokenSource
from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.outer.samples.assignment import split, stream
from torchtitan_diloco.store.branch_sources import former_names


@dataclass(frozen=True, slots=True)
class SampleOrder:
    """The settings that give stream positions their meaning.

    Attributes:
        sources: Name -> ``path``, ``samples`` and ``text`` (see `text_identity`), and the ``shards`` of a divided
            corpus. Empty if they were not recorded.
    """

    seed: int
    shards: int
    sources: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)


def described(path: str, samples: int) -> dict[str, Any]:
    """Return an entry of ``SampleOrder.sources``."""
    own_shards = {"shards": SHARDS} if is_divided(path) else {}
    return {"path": path, "samples": samples, "text": text_identity(path), **own_shards}


def text_identity(path: str) -> str:
    """Identify a corpus's tokens, whatever sequence length they are cut to; "" if it is unreadable. Reads only headers."""
    with suppress(UserError):
        if is_divided(path):
            return f"divided {load_division(path).digest[:16]} {text_identity(typical_part(path))}"
        if is_token_source(path):
            files = TokenSource(path).describe()
            tokens = sum(file.tokens for file in files)
            if files[0].documents is None:  # such files are often cut to one size
                return f"tokens {min(file.sha256 for file in files)[:16]} {tokens}"
            return f"megatron {sum(file.documents or 0 for file in files)} {tokens}"
        manifest = load_manifest(path)
        counts = manifest.counts
        return f"{manifest.tokenizer.sha256[:16]} {counts.documents} {counts.tokens + counts.dropped_tokens}"
    return ""


def carry_over(
    positions: Mapping[str, int], old: SampleOrder, new: SampleOrder
) -> tuple[dict[str, int], list[str]]:
    """Convert ``positions`` to the new order, and return them with a warning wherever text may be read again.

    The positions of sources that ``new`` lacks stay if they are still valid, since another island may hold those.
    """
    read: dict[str, dict[int, int]] = defaultdict(dict)
    for name, position in positions.items():
        owner, shard = split(name)
        if position:
            read[owner][shard] = position
    if old.seed != new.seed and read:
        return {}, [
            Finding(
                f"data.seed was {old.seed} and is {new.seed}, so all sources are read from the beginning",
                "set it back to continue from the stored data position",
            )
        ]
    carried = {name: at for name, at in positions.items() if at and old.shards == new.shards}
    former = former_names(old.sources, new.sources)
    gone = read.keys() - new.sources.keys() - {*former.values()}
    warnings: list[str] = []
    for name, source in new.sources.items():
        samples = source["samples"]
        if name in read and "shards" in source:
            carried |= {stream(name, shard): at for shard, at in read[name].items()}
        elif name in read:
            if old.shards != new.shards:
                carried |= _positions(name, _frontier(read[name], samples, old.shards), samples, new.shards)
        elif (before := former.get(name, "")) in read:
            epochs = sum(read[before].values()) / old.sources[before]["samples"]
            carried |= _positions(name, round(epochs * samples), samples, source.get("shards", new.shards))
            start = f"{source['path']} continues after {epochs:.3g} epochs, but"
            if source["text"] == old.sources[before]["text"] and samples != old.sources[before]["samples"]:
                warnings.append(
                    Finding(
                        f"{start} with another training.seq_len or data.held_out its sequences are reshuffled: about "
                        f"{min(epochs, 1):.0%} of their text has been trained on",
                        "keep both settings to avoid that",
                    )
                )
            else:
                warnings.append(
                    Finding(
                        f"{start} its files or its held-out blocks have changed, so it is reshuffled: about "
                        f"{min(epochs, 1):.0%} of the text that it still has, held-out samples included, has been trained "
                        "on (docs/guides/data.md#change-the-data-of-a-run)",
                        "keep the run's files and data.held_out to avoid that",
                    )
                )
        elif name not in former and gone & old.sources.keys():
            paths = ", ".join(sorted(old.sources[each]["path"] for each in gone & old.sources.keys()))
            warnings.append(
                Finding(
                    f"{source['path']} is read from the beginning, and the run's {paths} is no longer a source; any text "
                    "that they share is trained on again",
                    "check that they do not overlap",
                )
            )
        elif name not in former and gone:
            warnings.append(
                Finding(
                    f"{source['path']} has no stored position and is read from the beginning; if the run has read it "
                    "with another training.seq_len or data.held_out, or with other files, that text is trained on again",
                    "check that its text is new",
                )
            )
    return carried, warnings


def _frontier(positions: Mapping[int, int], samples: int, shards: int) -> int:
    """Return the place after the furthest sample that was read, counted over the epochs of the whole source."""
    shards, places = min(shards, samples), []
    for shard, position in positions.items():
        epoch, within = divmod(position - 1, shard_size(samples, shards, shard))
        places.append(epoch * samples + within * shards + shard + 1)
    return max(places)


def _positions(source: str, place: int, samples: int, shards: int) -> dict[str, int]:
    """Return the stream positions at which exactly the samples before ``place`` have been read."""
    shards, (epochs, rest) = min(shards, samples), divmod(place, samples)
    return {
        stream(source, shard): epochs * shard_size(samples, shards, shard) + shard_size(rest, shards, shard)
        for shard in range(shards)
    }
