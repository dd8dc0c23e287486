"""TorchTitan 0.4's chat processor over a local JSON Lines file."""

from dataclasses import dataclass
from typing import Any

from torchtitan.components.data.dataset import SingleDatasetConfig, TextSequence
from torchtitan.components.data.loader import GrainDataLoader
from torchtitan.components.data.packing import FirstFitPackingConfig
from torchtitan.components.data.text_datasets import ChatProcessor
from torchtitan.components.loss import IGNORE_INDEX

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.reading.chat import ChatFile, open_conversations
from torchtitan_diloco.titan.v04.grain_loader import OpenSource


class _EncodedChat(ChatProcessor):
    """Takes row numbers, for which ``messages_fn`` returns our encoding."""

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
