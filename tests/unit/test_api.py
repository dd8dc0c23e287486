"""The parts of the Python API that need no training. See also tests/integration/test_api.py."""

import json
import math
import shutil
import sys
import threading
from pathlib import Path

import pytest

from tests.helpers.plugins import scratch_packages
from torchtitan_diloco import api
from torchtitan_diloco.api.calls import Output
from torchtitan_diloco.api.reference import page
from torchtitan_diloco.api.repeats import model_inputs, replace_export
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.store.model_record import EXPORTED_BY

REPO = Path(__file__).parents[2]


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_the_reference_page_is_current():
    written = (REPO / "docs/reference/python.md").read_text()
    assert written == page(), "run python -m torchtitan_diloco.api.reference > docs/reference/python.md"


def test_init_can_be_repeated_but_keeps_an_edited_file():
    file = api.init("run.toml")
    assert api.init("run.toml") == file
    file.write_text("# mine")
    with pytest.raises(api.UserError, match=r"already exists.*api\.train\('run.toml'\)"):
        api.init(file)
    assert file.read_text() == "# mine"


def test_init_keeps_other_settings_for_the_same_arguments_and_names_them(capsys):
    edited = api.init("run.toml").read_text().replace("lr = 4e-3", "lr = 1e-3")
    Path("run.toml").write_text(edited)
    assert api.init("run.toml").read_text() == edited
    assert capsys.readouterr().out.endswith("would differ in optimizer.lr.\n")


@pytest.mark.parametrize(
    "other",
    [{"recipe": "muloco"}, {"text": None}, {"text": "b.txt"}, {"format": "lines"}, {"tokenizer": "bundled:bpe2048"}],
    ids=str,
)  # fmt: skip
def test_init_refuses_a_file_of_other_arguments(other):
    for name in ("a.txt", "b.txt"):
        Path(name).write_text("".join(f"Line {i} of the text.\n" for i in range(400)))
    written = api.init("run.toml", text="a.txt").read_text()
    with pytest.raises(api.UserError, match="already exists"):
        api.init("run.toml", **{"text": "a.txt"} | other)
    assert Path("run.toml").read_text() == written


def test_a_run_reads_the_folder_that_it_is_given():
    for name, loss in (("first", 1.0), ("second", 2.0)):
        trace = Trace(Path(name, "island-0"), 0, "a")
        trace.event("inner", step=1, loss=loss)
        trace.close()
    run = api.Run("first")
    run.folder = Path("second")
    assert (run.folder, run.curve()) == (Path("second").absolute(), {1: 2.0})


@pytest.mark.parametrize("back", ["join", "rewind"])
def test_curves_leave_out_discarded_steps(back):
    trace = Trace(Path("outputs/run/island-3"), 3, "a")
    for step in (1, 2, 3):
        trace.event("inner", step=step, loss=9.0 - step)
        trace.event("validation", step=step, loss=8.0 - step)
    run = api.Run(api.init("run.toml"))
    assert run.curve() == {1: 8.0, 2: 7.0, 3: 6.0}
    trace.event(back, step=1)
    trace.event("inner", step=2, loss=None)
    trace.close()
    assert run.curve() == pytest.approx({1: 8.0, 2: math.nan}, nan_ok=True)
    assert run.curve("validation") == {1: 7.0}
    assert len(list(run.events("inner"))) == 4
    with pytest.raises(api.UserError, match=r"its islands are \[3\]"):
        run.events(island=0)
    with pytest.raises(api.UserError, match="must be"):
        run.curve("loss")


def test_a_run_needs_a_folder():
    with pytest.raises(api.UserError, match="there is no folder"):
        api.Run("absent")


@pytest.mark.ci
def test_mistakes_are_raised_with_the_commands_messages():
    with pytest.raises(api.UserError, match=r"training\.step: .*did you mean"):
        api.train(api.init("run.toml"), {"training.step": 1})
    with pytest.raises(api.UserError, match=r"^format: must be .*gguf"):
        api.Run(".").export("model", format="gguf")


def test_a_stop_before_the_start_is_resumable():
    stop = threading.Event()
    stop.set()
    with pytest.raises(api.Resumable):
        api.train(api.init("run.toml"), stop=stop)


@pytest.mark.parametrize(
    "name, overrides, remedy",
    [
        ("mine", {"semi_sync.merge.method": "mine"}, "%%writefile"),
        ("mine", {"semi_sync.merge.rules": [{"match": "norm", "method": "mine"}]}, "%%writefile"),
        ("mean", {}, "another name"),
    ],
)
def test_a_rule_that_cannot_reach_the_islands_is_refused(name, overrides, remedy, tmp_path):
    cell = f"api.register_merge_rule({name!r})(lambda deltas, weights, context: deltas[0])"
    with scratch_packages(tmp_path):
        exec(cell, {"__name__": "__main__", "api": api})
        with pytest.raises(api.UserError, match=remedy):
            api.train(api.init("run.toml"), overrides)
    assert not Path("outputs").exists()


@pytest.mark.parametrize("has_id", [True, False])
@pytest.mark.parametrize("moved", ["outputs/run.20270101-000000", "kept/best"])
def test_a_run_follows_its_folder_and_never_reads_the_next_run(has_id, moved):
    def trained(loss):
        trace = Trace(Path("outputs/run/island-0"), 0, "a")
        trace.event("inner", step=1, loss=loss)
        trace.close()
        if has_id:
            Path("outputs/run/run.json").write_text(f'{{"run_id": "{loss}"}}')
        return api.Run(api.init("run.toml"))

    first = trained(1.3)
    Path("kept").mkdir()
    first.folder.rename(moved)
    assert trained(7.9).curve() == {1: 7.9}
    assert (first.curve(), first.folder) == ({1: 1.3}, Path(moved).absolute())
    shutil.rmtree(moved)
    with pytest.raises(api.UserError, match="has been deleted"):
        first.curve()


def test_a_notebook_gets_one_bar_that_updates(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "ipykernel", sys)
    output = Output()
    for step in ("0/40", "10/40", "20 (50.0% of the budget)"):
        for island in (0, 1):
            output.show(f"[0:00:05] island {island} running: step {step}, loss 4.5, 9 tokens/s\n")
    printed = capsys.readouterr().out
    assert "\n" not in printed
    assert printed.endswith("\r 50% |############            | 0:00:05, step 20, loss 4.5")


def write_models(metadata=EXPORTED_BY):
    for name in ("old", "new"):
        Path(name).mkdir()
        Path(name, "model.safetensors").write_text(name)
        Path(name, "model.safetensors.index.json").write_text(json.dumps({"metadata": metadata}))


def test_a_model_that_another_program_saved_is_never_replaced():
    write_models({"total_size": 3})
    with pytest.raises(api.UserError, match="not marked as an export"):
        replace_export(Path("old"), Path("new"), True, {})


@pytest.mark.parametrize("key", ["checkpoint.initial_load_path", "model.hf_config", "model.hf_assets_path"])
def test_the_base_model_is_never_replaced(key):
    write_models()
    Path("link").symlink_to("old")
    Path("run.toml").write_text("[[islands]]\nid = 0\n[[islands]]\nid = 1")
    config = api.load_config("run.toml").config
    section, name = key.split(".")
    setattr(getattr(config, section), name, "link")
    with pytest.raises(api.UserError, match=key):
        replace_export(Path("old"), Path("new"), True, model_inputs(config))


def test_an_interrupt_between_the_renames_keeps_the_old_export(monkeypatch):
    def rename(path, target):
        if path.name == "new":
            raise KeyboardInterrupt
        path.replace(target)

    write_models()
    monkeypatch.setattr(Path, "rename", rename)
    with pytest.raises(KeyboardInterrupt):
        replace_export(Path("old"), Path("new"), True, {})
    assert Path("old/model.safetensors").read_text() == "old"


def test_an_export_is_replaced_only_on_request_and_without_losing_other_files():
    write_models()
    Path("old/card.md").touch()
    for overwrite, message in ((False, "overwrite=True"), (True, "card.md")):
        with pytest.raises(api.UserError, match=message):
            replace_export(Path("old"), Path("new"), overwrite, {})
    Path("old/card.md").unlink()
    replace_export(Path("old"), Path("new"), True, {})
    assert Path("old/model.safetensors").read_text() == "new"


@pytest.mark.parametrize("flag", ["--prompt=", "--max-new-tokens=0", "--temperature=nan"])
def test_generate_names_a_bad_option(flag, capsys):
    prompt = [] if "prompt" in flag else ["--prompt=A"]
    assert dispatch(["generate", "run", *prompt, flag]) == 2
    assert flag.partition("=")[0] in capsys.readouterr().err
