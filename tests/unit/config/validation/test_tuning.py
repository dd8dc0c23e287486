"""``validate`` warns about high outer momentum where it raised a small model's loss."""

import pytest

from torchtitan_diloco.cli import dispatch


@pytest.mark.parametrize(
    "text, warns",
    [
        ("sync_every = 20", False),
        ("sync_every = 20\nouter.momentum = 0.9", True),
        ("sync_every = 21\nouter.momentum = 0.9", False),
        ("sync_every = 5\nouter.momentum = 0.8", True),
        ("sync_every = 20\nouter.momentum = 0.8", False),
        ("sync_every = 5\nouter.momentum = 0.5", False),
        ("sync_every = 5\nouter.lr = 0.1\nouter.momentum = 0.9", True),
        ("sync_every = 5\nouter.lr = 0.1\nouter.momentum = 0.8", False),
        ('sync_every = 20\nouter.momentum = 0.9\nouter.lr = 0.4\nmerge.method = "rda"', True),
        ('sync_every = 200\nouter.momentum = 0.9\nouter.lr = 0.4\nmerge.method = "rda"', False),
        ('sync_every = 5\nouter.momentum = 0.9\nmerge.method = "iso_c"', False),
        ('sync_every = 5\nmethod = "local_sgd"', False),
        ('sync_every = 5\nmethod = "none"', False),
    ],
)
def test_validate_warns_about_high_momentum_with_a_short_interval(text, warns, tmp_path, capsys):
    file = tmp_path / "run.toml"
    file.write_text(f'[model]\nname = "llama3"\n[semi_sync]\nnum_islands = 2\nouter.adaptive = false\n{text}')
    assert dispatch(["validate", str(file)]) == 0
    assert ("note: semi_sync.outer.momentum" in "".join(capsys.readouterr())) == warns


@pytest.mark.parametrize("mix2, lr, warns", [("none", 0.7, True), ("none", 0.5, False), ("pair", 0.7, False)])
def test_validate_warns_about_a_high_outer_rate_without_mix2(mix2, lr, warns, tmp_path, capsys):
    file, text = tmp_path / "run.toml", f'method = "gossip"\ngossip.mix2 = "{mix2}"\nouter.lr = {lr}'
    file.write_text(
        f'[model]\nname = "llama3"\n[semi_sync]\nnum_islands = 2\nsync_every = 100\nouter.momentum = 0.9\n{text}'
    )
    assert dispatch(["validate", str(file)]) == 0
    assert ("note: semi_sync.outer.lr" in "".join(capsys.readouterr())) == warns
