"""Give each key that nobody has set its default: the one that the run began with, or else that of this release."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any

from torchtitan_diloco.config import defaults, streaming
from torchtitan_diloco.config.defaults import AUTO_KEYS, BEGAN_UNWEIGHTED, KEPT_IN_SOURCES, SOURCES
from torchtitan_diloco.config.folders import follow_pin
from torchtitan_diloco.config.parsing.expansion import expand_paths
from torchtitan_diloco.config.parsing.layers import Layer, combine
from torchtitan_diloco.config.run_defaults import DefaultsSource, RunDefaults
from torchtitan_diloco.config.schema.diloco import BY_TOKENS
from torchtitan_diloco.config.schema.fields import get, keys, put
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.config.stored_defaults import inherited_defaults, own_defaults
from torchtitan_diloco.config.validation.errors import DEFAULT, DEFAULT_OF_EDITION, DEFAULT_OF_RUN
from torchtitan_diloco.config.validation.ranges import broken_ranges
from torchtitan_diloco.config.validation.rules import broken_relations
from torchtitan_diloco.errors import Finding
from torchtitan_diloco.store.migrations.settings import edition_1_for, with_edition_of_file, with_later_keys

EDITION = "job.edition"
_WEIGHT = f"{SOURCES}.weight"
_MODEL_ONLY = "checkpoint.last_save_model_only"

Values = dict[str, Any]


def _is_mixture(layer: Layer) -> bool:
    return sum(bool(source.weight) for source in layer.values.get(SOURCES, [])) > 1


def _has_weights(layer: Layer) -> bool:
    """Return whether the user has given any of the layer's sources a number above 0 as its weight."""
    sources = enumerate(layer.values.get(SOURCES, []))
    written = (source.weight for i, source in sources if f"{SOURCES}[{i}].weight" in layer.where)
    return any(weight and not isinstance(weight, str) for weight in written)


def _missing_weights(layer: Layer) -> Iterator[Finding]:
    """Such a source would count as 1 whatever its size, so one written weight could multiply a small source's share."""
    for i, source in enumerate(layer.values.get(SOURCES, []) if _has_weights(layer) else []):
        if f"{SOURCES}[{i}].weight" not in layer.where:
            yield Finding(
                f"{SOURCES}[{i}].weight: is not set for {source.path}, although another source has a weight",
                f'give every source a number, or "{BY_TOKENS}" to weigh it by its size. A run that has begun with this '
                f'file has 1, or "{BY_TOKENS}" if it began without any weights',
            )


class DefaultLayer:
    """Completes the lowest layer of one file.

    Args:
        base: That layer, which so far has the values of job.base.
        stacks: The layers of each island, which begin with ``base``.
        configure: Returns the configuration that some layers give.

    Attributes:
        missing_weights: A finding for each source of a new run that has no weight, although another has one.
    """

    def __init__(
        self,
        base: Layer,
        stacks: Sequence[Sequence[Layer]],
        configure: Callable[[Sequence[Layer]], RunConfig],
    ) -> None:
        self.notes: list[Finding] = []
        self.missing_weights: list[Finding] = []
        self._base = base
        self._stacks = stacks
        self._configure = configure
        self._given_layers = [layer for layers in stacks for layer in layers[1:]]
        for layer in self._given_layers:
            for key in AUTO_KEYS:
                if layer.values.get(key) == "auto":
                    del layer.values[key]
                    layer.where.pop(key, None)
        self._run = configure(stacks[0])
        self._save_whole_model()
        self._of_base = self._chosen_by_base()
        self._given = [self._of_base.union(*(layer.values for layer in layers[1:])) for layers in stacks]

    def apply(self, known: RunDefaults | None) -> RunDefaults:
        """Put the defaults into the layers, and return those that the run keeps. See `load_config` for ``known``."""
        stored = known if known and known.values else self._find(is_new=known is not None)
        if stored.source is DefaultsSource.RUN:  # a hub or a peer passes them on as they were stored
            stored = RunDefaults(with_later_keys(stored.values), stored.source)
        knows_spool = stored.knows_spool or self._suits_spool(stored)
        stored = RunDefaults(with_edition_of_file(stored.values, self._written_edition()), stored.source)
        of_edition = self._of_edition()
        today, _ = self._fill({})
        values = self._without_contradictions(of_edition | stored.values, today)
        origins = dict.fromkeys(values, DEFAULT)
        for key in values:
            if values[key] != today.get(key, values[key]):
                origins[key] = DEFAULT_OF_RUN if key in stored.values else DEFAULT_OF_EDITION
        lowest = combine([self._base])
        for key in (values.keys() & keys().keys()) - self._of_base:
            if values[key] != get(lowest, key) or origins[key] != DEFAULT:
                self._base.put(key, values[key], origins[key])
        values[BEGAN_UNWEIGHTED] = stored.values.get(BEGAN_UNWEIGHTED) or self._has_only_unweighted_mixtures()
        if _WEIGHT not in stored.values and values[_WEIGHT] == BY_TOKENS:
            self.missing_weights = [each for layer in self._given_layers for each in _missing_weights(layer)]
        self._complete_sources(values, origins)
        self._note_unused_edition(of_edition, stored.values)
        # For these keys, "auto" means the value that the run has, even if the file has set it so far.
        chosen = {key: get(self._run, key) for key in self._given[0].intersection(AUTO_KEYS)}
        return RunDefaults(defaults.kept(values | chosen), stored.source, knows_spool)

    def _suits_spool(self, stored: RunDefaults) -> bool:
        """Return whether the run has not begun, and a spool in this file decides how it streams."""
        if stored.source is DefaultsSource.RUN or not streaming.waits_for_spool(self._run):
            return False
        _, configs = self._fill(stored.values)
        return all(map(streaming.should_stream, configs))

    def _save_whole_model(self) -> None:
        """Drop a function's model-only last save, which is TorchTitan's default, unless a format is asked for as well."""
        sections = [self._configure(layers).checkpoint for layers in self._stacks]
        has_format = any(each.last_save_in_hf or each.export_dtype != "float32" for each in sections)
        if self._base.values.get(_MODEL_ONLY) and not has_format:
            del self._base.values[_MODEL_ONLY]
            del self._base.where[_MODEL_ONLY]

    def _chosen_by_base(self) -> set[str]:
        """Return the keys that the config function decides.

        It has a value for each of TorchTitan's keys. Where a row of the table has a better one, only a changed value counts
        as a choice, except that a user's function may have chosen TorchTitan's default on purpose. Even that function
        cannot turn checkpoints off, since one that never mentions them would lose its model.
        """
        chosen = set(self._base.values)
        improved = {"checkpoint.enable"} if is_user_base(self._run.job.base) else defaults.KEYS
        schema = RunConfig()
        return chosen - {key for key in chosen & improved if self._base.values[key] == get(schema, key)}

    def _configs(self) -> list[RunConfig]:
        """Return each island's settings. Values outside their ranges count as absent."""
        configs = [self._configure(layers) for layers in self._stacks]
        for config in configs:
            for key in keys().keys() & dict(broken_ranges(config)):
                put(config, key, get(RunConfig(), key))
        return configs

    def _find(self, *, is_new: bool) -> RunDefaults:
        configs = self._configs()
        for config in configs:
            expand_paths(config)
            follow_pin(config)
        own = None if is_new else own_defaults(configs)
        return own or inherited_defaults(configs) or RunDefaults()

    def _written_edition(self) -> int | None:
        is_written = any(EDITION in layer.where for layer in self._given_layers)
        return self._run.job.edition if is_written else None

    def _of_edition(self) -> Values:
        if self._run.job.edition != 1:
            return {}
        return edition_1_for(is_adaptive=self._run.semi_sync.outer.adaptive)

    def _fill(self, stored: Values) -> tuple[Values, list[RunConfig]]:
        configs = self._configs()
        return defaults.fill(configs, self._given, stored), configs

    def _without_contradictions(self, stored: Values, today: Values) -> Values:
        """Return the defaults. A stored one lapses if the file rules it out, as with another method.

        Whether the run may change like that is decided where its settings are compared.
        """
        stored = dict(stored)
        while stored:
            values, configs = self._fill(stored)
            lapsed = {
                key
                for config, given in zip(configs, self._given, strict=True)
                for involved, _ in broken_relations(config)
                for key in defaults.KEYS.intersection(involved, stored) - given
                if stored[key] != today[key]
            }
            if not lapsed:
                return values
            stored = {key: value for key, value in stored.items() if key not in lapsed}
        return today

    def _has_only_unweighted_mixtures(self) -> bool:
        mixtures = list(filter(_is_mixture, self._given_layers))
        return bool(mixtures) and not any(map(_has_weights, mixtures))

    def _complete_sources(self, values: Values, origins: dict[str, str]) -> None:
        for layer in self._given_layers:
            sources = layer.values.get(SOURCES, [])
            # Beside a written weight, a missing one is 1 in the earlier runs that began so. New ones are refused.
            is_unweighted = _is_mixture(layer) and (values[BEGAN_UNWEIGHTED] or not _has_weights(layer))
            names = [name for name in KEPT_IN_SOURCES if name != "weight" or is_unweighted]
            for i in range(len(sources)):
                for name in names:
                    key, default = f"{SOURCES}[{i}].{name}", f"{SOURCES}.{name}"
                    if key not in layer.where and getattr(sources[i], name) != values[default]:
                        sources[i] = replace(sources[i], **{name: values[default]})
                        layer.where[key] = origins[default]

    def _note_unused_edition(self, of_edition: Values, stored: Values) -> None:
        unset = (of_edition.keys() & stored.keys() & defaults.KEYS) - {*self._given[0], *AUTO_KEYS}
        if self._written_edition() and any(of_edition[key] != stored[key] for key in unset):
            message = f"{EDITION}: has no effect, because the run keeps the defaults that it began with"
            self.notes.append(Finding(message, "remove it, or give a new run another job.name"))
