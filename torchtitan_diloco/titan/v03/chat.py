"""TorchTitan 0.3's chat dataset over a local JSON Lines file."""

from dataclasses import dataclass, fields
from types import SimpleNamespace
from typing import Annotated, Any

import numpy as np
import tyro
from datasets import Dataset
from torchtitan.components.dataloader import ParallelAwareDataloader
from torchtitan.components.loss import IGNORE_INDEX
from torchtitan.hf_datasets.text_datasets import ChatDataset

from torchtitan_diloco.config.schema.titan import LoaderConfig
from torchtitan_diloco.data.reading.chat import ChatFile, Conversations


class _PackedConversations(ChatDataset):
    """TorchTitan's shuffling, packing and checkpoint state, with our encoding."""

    def __init__(self, conversations: Conversations, seq_len: int, **options: Any) -> None:
        rows = Dataset.from_dict({"row": np.arange(len(conversations))})
        padding = SimpleNamespace(eos_id=conversations.eos_id)
        super().__init__(rows, padding, conversations.encode, seq_len, **options)

    def _tokenize_sample(self, sample: dict[str, Any]) -> tuple[list[int], list[int]] | None:
        encoded = self._sample_processor(sample["row"])
        return encoded and (encoded.ids[:-1].tolist(), encoded.labels(IGNORE_INDEX).tolist())


class ChatLoader(ParallelAwareDataloader):
    """Packs whole conversations into sequences. Only the answers have labels."""

    @dataclass(kw_only=True, slots=True)
    class Config(ParallelAwareDataloader.Config):
        file: Annotated[ChatFile, tyro.conf.Suppress]
        infinite: bool = True
        opened: Annotated[Conversations | None, tyro.conf.Suppress] = None
        """The conversations of ``file``, if they have been checked already."""

    def __init__(
        self,
        config: Config,
        *,
        dp_world_size: int,
        dp_rank: int,
        tokenizer: Any,
        seq_len: int,
        local_batch_size: int,
        **options: Any,
    ) -> None:
        conversations = config.opened
        # The flags of TorchTitan's own entry point may have changed the tokenizer or the length since the check.
        if conversations is None or not conversations.is_for(tokenizer, seq_len):
            conversations = Conversations(
                conversations.file if conversations else config.file, tokenizer, seq_len
            )
        ranks = {"dp_rank": dp_rank, "dp_world_size": dp_world_size}
        dataset = _PackedConversations(conversations, seq_len, infinite=config.infinite, **ranks)
        options |= {f.name: getattr(config, f.name) for f in fields(LoaderConfig)}
        super().__init__(dataset, batch_size=local_batch_size, **ranks, **options)
