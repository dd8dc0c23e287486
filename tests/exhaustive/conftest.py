"""What several exhaustive tests train on."""

from pathlib import Path

import pytest

from torchtitan_diloco.data.preparing.prepare import prepare


@pytest.fixture(scope="session")
def corpus(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A few thousand sentences, in sequences of 64."""
    folder = tmp_path_factory.mktemp("corpus")
    sentences = (f"In year {year} there were {year * year} islands." for year in range(3000))
    (folder / "text.txt").write_text("\n\n".join(sentences))
    prepare([str(folder / "text.txt")], "bundled:bpe2048", 64, folder / "prepared")
    return folder / "prepared"
