"""Every command and every configuration of docs/guides/data.md, as written, in the order of the page."""

import re
from pathlib import Path

import pytest

from tests.helpers.doc_pages import DOCS, blocks, follow
from tests.helpers.documents import EOS
from tests.helpers.token_files import write_tokens
from torchtitan_diloco.cli import validate
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.data.tokens.reader import vocabulary_of


def test_the_documented_examples_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    Path("notes.txt").write_text("A note.\nOf two lines.\n\n" * 400)
    Path("news.jsonl").write_text('{"body": "Something happened today."}\n' * 400)
    tokenizer = vocabulary_of("bundled:bpe2048").tokenizer
    for part in range(2):
        texts = [f"And the king had {1000 * part + number} sons in the land." for number in range(400)]
        documents = [[*tokenizer.encode(text, add_special_tokens=False).ids, EOS] for text in texts]
        write_tokens(Path(f"data/web/part-{part}"), documents)

    transcript = follow(blocks("guides/data.md"), tmp_path)

    for command in ("data prepare", "data inspect", "data verify", "data audit", "validate"):
        assert "warning" not in transcript.of(command), command
    assert len(list(Path("outputs/mixture").glob("island-*/ledger.jsonl"))) == 2
    assert load_config("islands.toml").config.data.shared is False

    table = (DOCS / "guides/data.md").read_text().partition("| Column | Samples |")[2].partition("\n\n")[0]
    columns = re.findall(r"^\| ([a-z ]+) \|", table, flags=re.MULTILINE)
    assert len(columns) == 6
    assert all(column in transcript.of("data audit") for column in columns)

    mixture = Path("mixture.toml").read_text()
    Path("megatron.toml").write_text(mixture.replace("data/notes", "data/web/*.bin"))
    capsys.readouterr()
    assert validate.main(["megatron.toml"]) == 0
    assert "warning" not in "".join(capsys.readouterr())
