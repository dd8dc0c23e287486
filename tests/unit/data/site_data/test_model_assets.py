"""``model.hf_assets_path`` holds the model that ``model.hf_assets_repo`` names, or the commands say that it does not."""

import shutil
from pathlib import Path

import pytest

from tests.helpers.hugging_face import COMMIT, Fault, add_tokenizer, downloads
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.configure import _island_settings
from torchtitan_diloco.data.site.model_assets import download_assets
from torchtitan_diloco.errors import UserError

WEIGHTS = "checkpoint = { enable = true, initial_load_in_hf = true }"


@pytest.fixture(autouse=True)
def models(site, hub):
    for name in ("first", "other"):
        add_tokenizer(hub.root, f"org/{name}")
        (hub.root / f"org/{name}/model.safetensors").write_text(name)
        (hub.root / f"org/{name}/config.json").write_text(f'{{"name": "{name}"}}')


def name_model(repository, more=""):
    model = f'model = {{ name = "llama3", hf_assets_path = "model", hf_assets_repo = "{repository}" }}'
    Path("run.toml").write_text(f"{model}\n{more}")


@pytest.mark.parametrize("changed", ["org/other", "org/first@v2"])
def test_another_repository_or_revision_stops_the_commands_and_the_job(site, changed):
    name_model("org/first")
    site.prepare()
    name_model(changed)
    message = f"was filled from org/first@{COMMIT}"
    assert message in site.prepare(code=2) and message in site.command("validate run.toml", code=2)
    with pytest.raises(UserError, match=message):
        _island_settings(load_config("run.toml"), quiet=True)


@pytest.mark.parametrize("same", ["org/first", "org/first@main", f"org/first@{COMMIT}"])
def test_the_same_model_needs_no_request(site, hub, same):
    name_model("org/first")
    site.prepare()
    hub.requests.clear()
    name_model(same)
    site.prepare()
    assert not hub.requests


def test_only_missing_files_are_fetched_and_an_edited_one_is_neither_used_nor_lost(site, hub):
    name_model("org/first")
    site.prepare()
    assert not Path("model/model.safetensors").exists()
    (hub.root / "downloads.log").unlink()
    Path("model/config.json").unlink()
    name_model("org/first", WEIGHTS)
    download_assets(site.config, print)
    assert sorted(downloads(hub.root)) == ["org/first/config.json", "org/first/model.safetensors"]
    Path("model/model.safetensors").write_text("other")
    with pytest.raises(UserError, match=r"other contents in model\.safetensors"):
        download_assets(site.config, print)
    assert Path("model/model.safetensors").read_text() == "other"


def test_an_unfinished_download_gives_way_to_the_corrected_name(site, hub):
    name_model("org/first", WEIGHTS)
    hub.fault = lambda kind, path: Fault(400) if path.endswith(".safetensors") else None
    with pytest.raises(UserError, match="status 400"):
        download_assets(site.config, print)
    hub.fault = lambda kind, path: None
    name_model("org/other", WEIGHTS)
    download_assets(site.config, print)
    assert "other" in Path("model/config.json").read_text()


@pytest.mark.parametrize("corrected", ["org/first", "org/other"])
def test_an_unfinished_download_never_costs_the_users_own_weights(site, hub, corrected):
    weights = Path("model/model.safetensors")
    weights.parent.mkdir()
    weights.write_text("tuned")
    name_model("org/first")
    hub.fault = lambda kind, path: Fault(400) if path.endswith("tokenizer.json") else None
    site.prepare(code=2)
    hub.fault = lambda kind, path: None
    name_model(corrected, WEIGHTS)
    with pytest.raises(UserError, match=r"other contents in model\.safetensors"):
        download_assets(site.config, print)
    assert weights.read_text() == "tuned"


def test_a_folder_without_a_record_is_compared_with_the_hub_if_that_answers(site, hub):
    shutil.copytree(hub.root / "org/first", "model")
    name_model("org/other")
    assert "other contents in config.json" in site.prepare(code=2)
    name_model("org/first")
    hub.fault = lambda kind, path: Fault("cut")
    assert "without a comparison" in site.prepare()
    hub.fault = lambda kind, path: None
    site.prepare()
    name_model("org/other")
    assert "was filled from org/first" in site.command("validate run.toml", code=2)


def test_the_interrupted_download_of_release_1_0_is_finished_and_tidied(site):
    partial_file = Path("model/.cache/huggingface/download/abc.incomplete")
    partial_file.parent.mkdir(parents=True)
    for file in (partial_file, Path("model/.unfinished-download"), Path("model/tokenizer.json")):
        file.touch()
    name_model("org/first")
    site.prepare()
    assert Path("model/tokenizer.json").stat().st_size and not partial_file.exists()
