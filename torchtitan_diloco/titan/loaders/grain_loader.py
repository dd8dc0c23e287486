"""TorchTitan's Grain loader, with the documents split among islands and ranks exactly as on 0.3."""

import pickle
from collections.abc import Callable
from dataclasses import dataclass, fields, is_dataclass, replace
from typing import Any

import datasets
import grain.python as grain
import numpy as np
from torchtitan.components.data import sources
from torchtitan.components.data.dataset import SingleDatasetConfig, TextSequence
from torchtitan.components.data.loader import GrainDataLoader
from torchtitan.components.data.packing import ConcatThenSplitPackingConfig, FirstFitPackingConfig
from torchtitan.components.data.text_datasets import DATASETS, ChatProcessor
from torchtitan.components.loss import IGNORE_INDEX

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan_names import TEST_SET
from torchtitan_diloco.data.reading.chat import ChatFile, open_conversations
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.loaders.partition import Reader, part_of

CHAT_SEED = 42
"""TorchTitan 0.3 shuffles conversations with this seed before they are split."""


class NoDocuments(Exception):
    """A rank's part of a finite dataset is empty."""


@dataclass(frozen=True, slots=True)
class OpenSource:
    """The config of a source that is already open."""

    source: Any

    def build(self) -> Any:
        return self.source

    def to_dict(self) -> dict[str, str]:
        return {"source": type(self.source).__name__}


def text_loader(name: str, path: str | None) -> Any:
    """Configure the loader for ``dataset`` and ``dataset_path``."""
    dataset = DATASETS[name.lower()]
    if name.lower() == "c4_test":
        source = replace(dataset.source, path=path or TEST_SET, load_dataset_kwargs={})
    else:
        source = replace(dataset.source, path=path or dataset.source.path)
    packed = ConcatThenSplitPackingConfig(dataset=replace(dataset, source=source))
    return GrainDataLoader.Config(dataset=packed, shuffle=False)


class _EncodedChat(ChatProcessor):
    """TorchTitan's chat processor over a local JSON Lines file.

    It takes row numbers, for which ``messages_fn`` returns our encoding.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(ChatProcessor.Config):
        """Declared here so that it builds this processor."""

    def __init__(self, config: Config, **_: Any) -> None:
        self._encode = config.messages_fn

    def __call__(self, sample: int, rng: Any) -> TextSequence | None:
        encoded = self._encode(sample)
        return encoded and TextSequence(input_ids=encoded.ids[:-1], labels=encoded.labels(IGNORE_INDEX))


def chat_loader(file: ChatFile, config: RunConfig) -> Any:
    """Configure a loader that packs whole conversations. Only the answers have labels. Raises UserError."""
    conversations = open_conversations(file, config)
    dataset = SingleDatasetConfig(
        source=OpenSource(range(len(conversations))),
        processor=_EncodedChat.Config(messages_fn=conversations.encode),
        post_filters=(lambda sample: sample is not None,),
    )
    return GrainDataLoader.Config(dataset=FirstFitPackingConfig(dataset=dataset))


def map_datasets(config: Any, change: Callable[[Any], Any]) -> Any:
    """Copy a loader's or dataset's config, applying ``change`` to every `SingleDatasetConfig` in it."""
    if isinstance(config, SingleDatasetConfig):
        return change(config)
    if isinstance(config, tuple | list):
        return tuple(map_datasets(item, change) for item in config)
    nested = {f.name for f in fields(config)} & {"dataset", "datasets"} if is_dataclass(config) else ()
    changes = {name: map_datasets(getattr(config, name), change) for name in nested}
    return replace(config, **changes) if changes else config


def datasets_of(config: Any) -> list[Any]:
    """Return every `SingleDatasetConfig` of a Grain loader's config; none for another loader."""
    found: list[Any] = []
    if isinstance(config, GrainDataLoader.Config):
        map_datasets(config, found.append)
    return found


def build_loader(
    config: Any, reader: Reader, section: str, tokenizer: Any, seq_len: int, tokens: int
) -> tuple[Any, list[int]]:
    """Build the loader of one reader, and return it with the documents or files in its part of each dataset.

    Raises:
        UserError: The data cannot be split among that many readers.
        NoDocuments: The loader does not repeat and has nothing to read.
    """
    sizes = []

    def restrict(dataset: Any) -> Any:
        source = dataset.source.build()
        if isinstance(source, sources.HuggingFaceStreamingSource):
            source._dataset, _ = part_of(source._dataset, reader, section, config.repeat)
            sizes.append(source._dataset.num_shards)
            return replace(dataset, source=OpenSource(source))
        if not isinstance(source, sources.RandomAccessDataSource):
            raise UserError(
                f"job.base: {type(source).__name__} cannot be split among islands; use a random-access or Hugging Face source"
            )
        rows = datasets.Dataset.from_dict({"row": np.arange(len(source))})
        if isinstance(dataset.processor, ChatProcessor.Config):
            rows = rows.shuffle(seed=CHAT_SEED)
        part, _ = part_of(rows, reader, section, config.repeat)
        if not len(part):
            raise NoDocuments
        sizes.append(len(part))
        numbers = grain.MapDataset.source(part.with_format("numpy")[:]["row"])
        return replace(dataset, source=OpenSource(numbers.map(lambda row: source[int(row)])))

    rank = reader.rank
    ranks = reader.ranks
    if datasets_of(config):
        config = map_datasets(config, restrict)
        rank = 0
        ranks = 1
    loader = config.build(
        dp_world_size=ranks,
        dp_rank=rank,
        tokenizer=tokenizer,
        max_context_length=seq_len,
        num_tokens_per_microbatch=tokens,
    )
    return loader, sizes


class GrainState:
    """A Grain loader's position under the checkpoint keys of 0.3's loader, so that either recognizes the other's."""

    num_workers = 0

    def __init__(self, loader: Any, reader: Reader) -> None:
        self._loader = loader
        self._key = f"dp_rank_{reader.rank}"
        self.dp_world_size = reader.ranks

    def state_dict(self) -> dict[str, Any]:
        return {
            "world_size": self.dp_world_size,
            self._key: pickle.dumps({"grain": self._loader.state_dict()}),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._loader.load_state_dict(pickle.loads(state_dict[self._key])["grain"])  # noqa: S301  (DCP unpickles it too)
