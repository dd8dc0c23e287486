"""Only settings without an effect produce warnings."""

from pathlib import Path

import pytest

from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.codec.registry import make_codec

NO_EFFECT = {
    "feedback of what loses nothing": (
        '[semi_sync.codec]\nwire = "fp32"\nerror_feedback = true',
        'semi_sync.codec.error_feedback: has no effect with semi_sync.codec.wire = "fp32", which loses nothing',
    ),
    "rounding of what does not round": (
        '[semi_sync.codec]\nwire = "fp32"\nrounding = "stochastic"',
        'semi_sync.codec.rounding: has no effect with semi_sync.codec.wire = "fp32", which does not round',
    ),
    "decay without feedback": (
        '[semi_sync.codec]\nwire = "int8"\nerror_decay = 0.9',
        "semi_sync.codec.error_decay: has no effect without semi_sync.codec.error_feedback = true",
    ),
    "a result that nobody encodes": (
        '[semi_sync.codec]\nresult = "int8"',
        "semi_sync.codec.result: has no effect with up to 4 islands and no hub, where each computes the exact mean",
    ),
    "feedback of an exact result": (
        '[semi_sync]\nnum_islands = 5\n[semi_sync.codec]\nwire = "int8"\nresult = "exact"\nresult_feedback = true',
        "semi_sync.codec.result_feedback: has no effect, because the merged delta is exact",
    ),
    "the end of a schedule that stays": (
        "[semi_sync.outer]\nmin_lr_factor = 0.2",
        'semi_sync.outer.min_lr_factor: has no effect with semi_sync.outer.schedule = "constant"',
    ),
    "two ways to cut": (
        '[semi_sync]\nfragment_by = "layer"\nmodule_fqns_per_fragment = [["layers.0"], ["layers.1"]]',
        "semi_sync.fragment_by: has no effect with semi_sync.module_fqns_per_fragment, which defines the fragments",
    ),
}


def notes(tmp_path: Path, text: str) -> list[str]:
    file = tmp_path / "run.toml"
    file.write_text(text)
    found = load_config(file, {"semi_sync.sync_every": 30}).notes
    return [note for note in found if note.startswith("semi_sync.")]


@pytest.mark.parametrize("name", NO_EFFECT)
def test_a_setting_without_an_effect_is_remarked_upon(name: str, tmp_path: Path) -> None:
    text, note = NO_EFFECT[name]
    assert notes(tmp_path, text) == [f"{note}; remove it"]


def test_the_same_settings_with_an_effect_are_not(tmp_path: Path) -> None:
    text = (
        '[semi_sync]\nfragment_by = "layer"\n'
        '[semi_sync.codec]\nwire = "int8"\nerror_feedback = true\nrounding = "stochastic"\n'
        '[semi_sync.outer]\nschedule = "linear"\nmin_lr_factor = 0.2\n'
    )
    assert notes(tmp_path, text) == []


def test_a_sparse_result_is_remarked_upon_unless_it_is_exact(tmp_path: Path) -> None:
    text = '[semi_sync]\nnum_islands = 5\n[semi_sync.codec]\nwire = "topk_2bit"\n'
    (note,) = notes(tmp_path, text)
    assert 'semi_sync.codec.result = "exact" keeps' in note
    assert notes(tmp_path, text + 'result = "exact"') == []
    with pytest.raises(UserError, match=r"semi_sync\.codec\.result.*only the plain mean"):
        notes(tmp_path, text + 'result = "exact"\n[semi_sync.merge]\nmethod = "rda"')


@pytest.mark.parametrize("wire", ["topk", "topk_2bit"])
def test_a_density_that_the_codec_cannot_send_is_remarked_upon(tmp_path: Path, wire: str) -> None:
    text = f'[semi_sync.codec]\nwire = "{wire}"\ndensity = '
    (note,) = notes(tmp_path, text + "0.0001")
    assert f"rounds 0.0001 to {make_codec(wire, density=0.0001).k / 4096:.3g}" in note
    assert notes(tmp_path, text + "0.01") == []


def test_a_merge_group_without_a_method_lists_the_rules(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r'rules\[0\]\.method: is missing; it must be "mean", "rda"'):
        notes(tmp_path, '[semi_sync.merge]\nrules = [{ match = "lm_head", lr_factor = 2.0 }]')


def test_parameters_in_bfloat16_are_remarked_upon(tmp_path: Path) -> None:
    """Small inner steps round away before any exchange sees them."""
    file = tmp_path / "run.toml"
    file.write_text('[training]\ndtype = "bfloat16"')
    assert any(note.startswith('training.dtype = "bfloat16": updates') for note in load_config(file).notes)
    file.write_text('[training]\ndtype = "float32"')
    assert not any("rounded away" in note for note in load_config(file).notes)
