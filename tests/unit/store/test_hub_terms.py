"""The terms that a hub of any release has stored are those of an island of today with the run's values."""

import json
import zipfile
from pathlib import Path

import pytest

from tests.unit.compat.interface import RELEASED
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.consistency import agreed_settings
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.storage.journal import with_checksum
from torchtitan_diloco.hub.storage.store import FileStore
from torchtitan_diloco.outer.history.amendments import differences
from torchtitan_diloco.store.commit_marker import json_checksum
from torchtitan_diloco.store.folder import HubPaths, StepPaths
from torchtitan_diloco.store.hub_state import FORMAT, stored_terms
from torchtitan_diloco.store.migrations.settings import migrate_settings
from torchtitan_diloco.store.model_record import ModelRecord

FIRST = "island 1 begins with the sequence ab at data.loader_ranks = 2"


@pytest.mark.parametrize("release", sorted(path.name for path in RELEASED.iterdir() if path.is_dir()))
def test_every_stored_state_has_every_compared_key_and_no_sentence(release: str, tmp_path: Path) -> None:
    """If this fails for a new key, give stored runs their value in a migration."""
    states = []
    for path in (RELEASED / release).glob("*.zip"):
        with zipfile.ZipFile(path) as archive:
            states += [
                archive.read(name) for name in archive.namelist() if name.endswith(f"syncer/{HubPaths.state}")
            ]
    assert states
    compared = {key for key in agreed_settings(RunConfig()) if not key.startswith("transport.")}
    # These are newer than some stored states, whose runs had them unset. Islands take an absent key for an unset one.
    unset = dict.fromkeys(["data.temperature", "data.max_epochs", "data.origin_seq_len"])
    assert not differences(unset, {}, ())
    compared -= unset.keys()
    for state in states:
        (tmp_path / HubPaths.state).write_bytes(state)
        terms = stored_terms(tmp_path)
        assert compared <= terms["settings"].keys()
        assert not [key for key in terms["settings"] if " " in key]
        assert all(type(size) is int for size in terms["sizes"])


def test_sentences_become_keys_with_values() -> None:
    stored = {
        FIRST: None,
        'the model\'s identity is {"model.dim":8}': None,
        'the averaged buffers (None = island.buffers "outer_step", as before 0.9.0)': "2 with the digest 0a",
        "the arithmetic of slots, which torchtitan-diloco's version decides": 1,
        "semi_sync.guard.skip_bad_steps": False,
        "semi_sync.merge.rules": [{"match": "a", "method": "rda"}],
        "data manifest": ["x"],
        "data.held_out": 0.1,
    }
    blank = migrate_settings({"data manifest": []})
    assert {key: value for key, value in migrate_settings(stored).items() if blank.get(key) != value} == {
        "data.first_sequence": {"island": 1, "digest": "ab", "loader_ranks": 2},
        "model.identity": {"model.dim": 8},
        "model.averaged_buffers": {"count": 2, "digest": "0a"},
        "semi_sync.merge.rules": [{"match": "a", "method": "rda", "lr_factor": 1.0}],
        "data.manifest": ["x"],
        "data.held_out": 0.1,
        "data.held_out_from": "end",
    }


def test_a_run_that_stored_no_chat_encoding_refuses_only_the_later_one() -> None:
    key = "training.chat_encoding"
    run = migrate_settings({})
    without_chat = {name: value for name, value in run.items() if name != key}
    assert differences(run, without_chat, ()) == []
    assert differences(run, without_chat | {key: "torchtitan"}, ()) == []
    assert differences(run, without_chat | {key: "template"}, ()) == [key]


def test_an_earlier_model_record_keeps_its_first_sequence(tmp_path: Path) -> None:
    content = {"format": 1, "identity": {}, "settings": {"first_sequence": FIRST}, "tokenizer": {}}
    (tmp_path / StepPaths.model_record).write_text(json.dumps(content | {"checksum": json_checksum(content)}))
    record = ModelRecord.read(tmp_path, {}, "checkpoint.folder")
    assert record is not None
    assert record.settings["first_sequence"] == {"island": 1, "digest": "ab", "loader_ranks": 2}


@pytest.mark.parametrize("content", [b"", b"[]", b'{"format": 2}', b'{"format": 2, "terms": 1}'])
def test_an_unreadable_state_has_no_terms(content: bytes, tmp_path: Path) -> None:
    assert stored_terms(tmp_path) == {}
    (tmp_path / HubPaths.state).write_bytes(content)
    assert stored_terms(tmp_path) == {}


def test_a_later_format_asks_for_an_upgrade(tmp_path: Path) -> None:
    (tmp_path / HubPaths.state).write_bytes(with_checksum({"format": FORMAT + 1}))
    store = FileStore(tmp_path)
    with pytest.raises(UserError, match=r"is from a newer version .*; upgrade torchtitan-diloco$"):
        store.load()
    store.close()
