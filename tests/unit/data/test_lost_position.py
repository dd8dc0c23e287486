"""Resuming from a checkpoint without a data position reads no sample twice."""

from pathlib import Path
from typing import Any

import pytest
from torchtitan.components.tokenizer import HuggingFaceTokenizer

from tests.helpers.checkpointed_island import train
from tests.helpers.documents import numbered_documents
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.data.preparing.prepare import prepare
from torchtitan_diloco.titan.loaders import dataloader
from torchtitan_diloco.titan.loaders.dataloader import CorpusDataLoader
from torchtitan_diloco.trainer import DiLoCoTrainer


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize("method", ["diloco", "none"])
def test_no_sample_is_read_twice_though_the_position_is_lost(
    method: str, tokenizer_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "input.txt").write_text("\n\n".join(numbered_documents(100)))
    prepare([tmp_path / "input.txt"], tokenizer_dir, 16, tmp_path / "corpus")
    read: list[tuple[int, ...]] = []
    original = dataloader.as_batch

    def yielding(sequences: Any) -> Any:
        read.extend(map(tuple, sequences.inputs.tolist()))
        return original(sequences)

    monkeypatch.setattr(dataloader, "as_batch", yielding)

    def go(steps: int, **options: Any) -> None:
        loader = CorpusDataLoader.Config(sources=[DataSource(path=str(tmp_path / "corpus"))], shards=4)
        train(
            tmp_path / "island", steps, method, vocab=100, dataloader=loader, tokenizer=HuggingFaceTokenizer.Config(),
            hf_assets_path=str(tokenizer_dir), **options,
        )  # fmt: skip

    init = DiLoCoTrainer.__init__

    def without_data(self: DiLoCoTrainer, config: Any) -> None:
        init(self, config)
        del self.checkpointer.states["dataloader"]  # type: ignore[attr-defined]

    with monkeypatch.context() as patch:
        patch.setattr(DiLoCoTrainer, "__init__", without_data)
        go(6)  # in the middle of a window
    go(14, allow_missing=["dataloader"])
    assert len(read) == 14 and len(set(read)) == 14
