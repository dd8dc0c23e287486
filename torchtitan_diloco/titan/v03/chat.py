"""TorchTitan 0.3's chat dataset over a local JSON Lines file."""

from dataclasses import dataclass, fields
from typing import Annotated, Any

import numpy as np
import tyro
from datasets import Dataset
from torchtitan.components.dataloader import ParallelAwareDataloader
from torchtitan.hf_datasets.text_datasets import ChatDataset

from torchtitan_diloco.config.schema.titan import LoaderConfig
from torchtitan_diloco.data.reading.chat import ChatFile, Conversations


class ChatLoader(ParallelAwareDataloader):
    """Packs whole conversations into sequences. Only the answers have labels."""

    @dataclass(kw_only=True, slots=True)
    class Config(ParallelAwareDataloader.Config):
        file: Annotated[ChatFile, tyro.conf.Suppress]
        infinite: bool = True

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
        conversations = Conversations(config.file, tokenizer, seq_len)
        rows = Dataset.from_dict({"row": np.arange(len(conversations))})
        ranks = {"dp_rank": dp_rank, "dp_world_size": dp_world_size}
        dataset = ChatDataset(
            rows,
            tokenizer,
            lambda sample: conversations[sample["row"]],
            seq_len,
            infinite=config.infinite,
            **ranks,
        )
        options |= {f.name: getattr(config, f.name) for f in fields(LoaderConfig)}
        super().__init__(dataset, batch_size=local_batch_size, **ranks, **options)
