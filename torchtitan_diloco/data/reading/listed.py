"""Compare the sources in an island's file with those to which its run gives weight."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from torchtitan_diloco.outer.history.amendments import Amendment
from torchtitan_diloco.outer.history.sources import Added, AddedSource, run_names
from torchtitan_diloco.outer.history.weights import Weight

GUIDE = "docs/guides/data.md#add-a-source"
REMEDY = f"give this site the run's file and corpus, and submit it again ({GUIDE})"


@dataclass(frozen=True, kw_only=True, slots=True)
class ListedSource:
    """A table of the island's [[data.sources]].

    Attributes:
        stage_name: Its name in the weights of stages.
        name, sequences: See `AddedSource`. They are "" and 0 if the site has never had the files.
        is_optional: See ``samples.spare_sources``.
        weight: Its weight in the file before any cap, as a number or a share.
    """

    path: str
    stage_name: str
    name: str
    sequences: int = 0
    has_files: bool = True
    is_optional: bool = False
    weight: Weight = 0.0


def names_in_run(listed: Sequence[ListedSource], amendments: Iterable[Amendment]) -> dict[str, str]:
    """Map the sources' names in stages to those in the run. A source that nobody has identified keeps its name."""
    return {source.stage_name: source.name or source.stage_name for source in listed} | run_names(amendments)


def optional_identities(listed: Sequence[ListedSource], weights: Sequence[Mapping[str, Weight]]) -> Added:
    """Identify the optional sources that are here, if any of the ``weights`` selects them by either name."""
    weighed = {name for each in weights for name, weight in each.items() if weight}
    return {
        source.stage_name: AddedSource(name=source.name, sequences=source.sequences)
        for source in listed
        if source.is_optional and source.has_files and weighed & {source.stage_name, source.name}
    }


def missing_sources(
    weights: Mapping[str, Weight], listed: Sequence[ListedSource], added: Added
) -> Iterator[str]:
    """Say why the island cannot read each source that has weight. ``weights`` may use either name of a source."""
    by_name = {source.name: source for source in listed}
    by_stage_name = {source.stage_name: source for source in listed}
    stage_names = {identity["name"]: stage_name for stage_name, identity in added.items()}
    for key in (key for key, weight in weights.items() if weight):
        stage_name = stage_names.get(key, key)
        identity = added.get(stage_name)
        own = by_name.get(identity["name"] if identity else key) or by_stage_name.get(stage_name)
        if own is None:
            yield f'the file has no source "{stage_name}"'
        elif not own.has_files:
            yield f"{own.path} is missing or cannot be read"
        elif identity and own.name not in ("", identity["name"]):
            yield (
                f"{own.path} has other tokens than the run's corpus ({own.sequences:,} sequences here, and "
                f"{identity['sequences']:,} in the run)"
            )
