"""TorchTitan 0.4's chat processor over a local JSON Lines file."""

from typing import Any

from torchtitan.components.data.dataset import SingleDatasetConfig
from torchtitan.components.data.loader import GrainDataLoader
from torchtitan.components.data.packing import FirstFitPackingConfig
from torchtitan.components.data.text_datasets import ChatProcessor
from torchtitan.components.tokenizer import HuggingFaceTokenizer

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.tokenizer import tokenizer_folder
from torchtitan_diloco.data.reading.chat import ChatFile, Conversations
from torchtitan_diloco.titan.v04.grain_loader import OpenSource


def chat_loader(file: ChatFile, config: RunConfig) -> Any:
    """Configure a loader that packs whole conversations. Only the answers have labels. Raises UserError."""
    tokenizer = HuggingFaceTokenizer(tokenizer_path=str(tokenizer_folder(config.model.hf_assets_path)))
    dataset = SingleDatasetConfig(
        source=OpenSource(Conversations(file, tokenizer, config.training.seq_len)),
        processor=ChatProcessor.Config(messages_fn=list),
        post_filters=(lambda sample: sample is not None,),
    )
    return GrainDataLoader.Config(dataset=FirstFitPackingConfig(dataset=dataset))
