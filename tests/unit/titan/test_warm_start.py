"""A run initialized from a plain TorchTitan checkpoint matches TorchTitan until its first slot."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.utils.data import IterableDataset
from torchtitan.components.tokenizer import HuggingFaceTokenizer

from tests.helpers import islands, tiny
from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.data.preparing.prepare import prepare
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.folder import StepPaths
from torchtitan_diloco.titan.checkpoint.initial_tensors import Wanted, dcp_headers, match_dcp
from torchtitan_diloco.titan.checkpoint.warm_start import go_on_reading, names_in
from torchtitan_diloco.titan.loaders.dataloader import CorpusDataLoader

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")

STEPS, LOADED, EVERY = 16, 6, 5
FIRST_SLOT = 10  # the first multiple of EVERY after LOADED
OPTIONS: dict[str, Any] = {"steps": STEPS, "layers": 1, "vocab": 64, "lr_scheduler.warmup_steps": 4}


def train(
    method: str | None, folder: Path, sync_every: int = EVERY, **options: Any
) -> list[tuple[float, float]]:
    """(loss, gradient norm) of each step."""
    with tiny.single_rank():
        config = islands.config_of(method, folder, sync_every=sync_every, **{**OPTIONS, **options})
        return islands.run_to_the_end(config)["logged"]


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, list[tuple[float, float]]]:
    """A run of TorchTitan's own trainer: its checkpoints, and what it logged."""
    folder = tmp_path_factory.mktemp("plain")
    return folder / "checkpoint", train(None, folder, checkpoint={"interval": LOADED})


def begin_with(path: Path, **settings: Any) -> dict[str, Any]:
    return {"interval": 8, "initial_load_path": str(path), "initial_load_model_only": False, **settings}


@pytest.fixture(scope="module")
def warm(
    plain: tuple[Path, list[tuple[float, float]]], tmp_path_factory: pytest.TempPathFactory
) -> tuple[Path, list[tuple[float, float]]]:
    folder = tmp_path_factory.mktemp("warm")
    return folder, train("diloco", folder, checkpoint=begin_with(plain[0] / f"step-{LOADED}"))


def test_losses_are_those_of_plain_torchtitan_until_the_first_slot_commits(
    plain: tuple[Path, list[tuple[float, float]]], warm: tuple[Path, list[tuple[float, float]]]
) -> None:
    folder, losses = warm
    there = plain[1][LOADED:]
    assert len(losses) == len(there) == STEPS - LOADED
    alike = FIRST_SLOT - LOADED
    assert losses[:alike] == there[:alike]
    assert losses[alike:] != there[alike:]
    events = [json.loads(line) for line in (folder / "events.jsonl").read_text().splitlines()]
    slots = [(e["round"], e["step"], e["tokens"], e["version"]) for e in events if e["event"] == "round"]
    assert slots == [(1, 10, 4 * 128, 1), (2, 15, 5 * 128, 2), (3, 16, 128, 3)]


@pytest.mark.ci
def test_a_corpus_is_read_on_as_well_to_the_same_losses(tmp_path: Path) -> None:
    """By an island that founds its run alone: it leaves no shards to others until the first slot."""
    (tmp_path / "text.txt").write_text(
        "\n\n".join(f"In year {y} there were {y * y} islands." for y in range(500))
    )
    prepare([str(tmp_path / "text.txt")], "bundled:bpe2048", 64, tmp_path / "corpus")
    loader = CorpusDataLoader.Config(sources=[DataSource(path=str(tmp_path / "corpus"))])
    options = {"vocab": 2048, "dataloader": loader, "tokenizer": HuggingFaceTokenizer.Config()}
    options |= {"hf_assets_path": str(resolve("bundled:bpe2048")), "steps": 12}
    there = train(None, tmp_path / "plain", checkpoint={"interval": LOADED}, **options)[LOADED:]
    loaded = begin_with(tmp_path / "plain" / "checkpoint" / f"step-{LOADED}")
    losses = train("diloco", tmp_path / "warm", checkpoint=loaded, **options)
    alike = FIRST_SLOT - LOADED
    assert losses[:alike] == there[:alike] and losses[alike:] != there[alike:]


def test_a_restart_before_the_first_slot_changes_nothing(
    warm: tuple[Path, list[tuple[float, float]]],
    plain: tuple[Path, list[tuple[float, float]]],
    tmp_path: Path,
) -> None:
    shutil.copytree(warm[0] / "checkpoint" / "step-8", tmp_path / "checkpoint" / "step-8")
    again = train("diloco", tmp_path, checkpoint=begin_with(plain[0] / f"step-{LOADED}"))
    assert again == warm[1][8 - LOADED :]


@pytest.mark.ci
@pytest.mark.parametrize("method", ["none", "diloco"])
def test_without_a_slot_the_whole_rest_is_the_same(
    method: str, plain: tuple[Path, list[tuple[float, float]]], tmp_path: Path
) -> None:
    losses = train(method, tmp_path, 1000, checkpoint=begin_with(plain[0] / f"step-{LOADED}"))
    assert losses == plain[1][LOADED:]


def test_weights_alone_begin_a_run_at_step_0(
    plain: tuple[Path, list[tuple[float, float]]], tmp_path: Path
) -> None:
    settings = begin_with(plain[0] / f"step-{STEPS}", initial_load_model_only=True)
    losses = train("diloco", tmp_path, checkpoint=settings, steps=4)
    assert len(losses) == 4
    assert losses[0][0] < 0.8 * plain[1][0][0], "it has learnt before"


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    "step, settings, options, says",
    [
        ("step-99", {}, {}, "checkpoint.initial_load_path: .*/step-99 does not exist on this island; copy it there"),
        ("", {}, {}, f"not a complete TorchTitan checkpoint; .* give one of them, .*/step-{STEPS} for instance"),
        (f"step-{STEPS}", {}, {}, f"step-{STEPS} holds the model only, .*initial_load_model_only = true"),
        (
            f"step-{LOADED}",
            {"initial_load_model_only": True, "initial_load_in_hf": True},
            {},
            "holds no safetensors",
        ),
        (f"step-{LOADED}", {}, {"layers": 2}, r"lacks layers.1\..* of the model.s tensors; set \[model\]"),
        (f"step-{LOADED}", {}, {"steps": LOADED}, "^training.steps: .* is at step 6 already; raise training.steps"),
        # A warm-up that takes all steps: TorchTitan's schedule knows no rate after them.
        (
            f"step-{LOADED}",
            {},
            {"steps": 4, "lr_scheduler.warmup_steps": 200},
            "^training.steps: .* is at step 6 already; raise training.steps",
        ),
    ],
)  # fmt: skip
def test_an_unusable_initial_checkpoint_is_a_user_error(
    step: str, settings: dict[str, Any], options: dict[str, Any], says: str,
    plain: tuple[Path, list[tuple[float, float]]], tmp_path: Path,
) -> None:  # fmt: skip
    with pytest.raises(UserError, match=says) as caught, islands.signals_kept():
        train("diloco", tmp_path, checkpoint=begin_with(plain[0] / step, **settings), **options)
    assert len(str(caught.value).splitlines()) == 1


def test_a_plain_checkpoint_with_an_output_layer_of_its_own_does_not_fit_a_tied_model(
    plain: tuple[Path, list[tuple[float, float]]], tmp_path: Path
) -> None:
    start = begin_with(plain[0] / f"step-{LOADED}", initial_load_model_only=True)
    with pytest.raises(UserError, match=r"lm_head.weight in .* differs from tok_embeddings.weight"):
        train("diloco", tmp_path, tied=True, checkpoint=start)


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_a_plain_checkpoint_may_hold_other_states_but_no_other_parameters(tmp_path: Path) -> None:
    names = [
        "layers.0.wq.weight",
        "layers.0.wq.bias",
        "layers.1.wq.bias",
        "freqs_cis",
        "optimizer.state.a.weight",
    ]
    dcp.save({name: torch.ones(1) for name in names}, checkpoint_id=tmp_path, no_dist=True)

    def warning(wanted: list[str], *ignored: str) -> str:
        model = Wanted(shapes=dict.fromkeys(wanted, (1,)), ignored=ignored)
        return match_dcp(str(tmp_path), dcp_headers(str(tmp_path)), model).warning

    with pytest.raises(UserError, match=r"no place for 1 tensor\(s\) .*: layers.\*.wq.bias"):
        warning(names[:1])
    assert warning(names[:2]) == "only the first 1 of 2 layers are loaded"
    assert warning(names[:1], "layers") == ""


@pytest.mark.ci
@pytest.mark.parametrize(
    "file, says",
    [
        ("__0_0.distcp", "__0_0.distcp does not match its hash"),
        (StepPaths.commit_marker, f"its {StepPaths.commit_marker} is damaged"),
    ],
)
def test_one_of_our_own_checkpoints_is_read_only_as_it_was_written(
    file: str, says: str, warm: tuple[Path, list[tuple[float, float]]], tmp_path: Path
) -> None:
    source = Path(shutil.copytree(warm[0] / "checkpoint" / "step-8", tmp_path / "step-8"))
    assert len(train("diloco", tmp_path / "whole", checkpoint=begin_with(source), steps=9)) == 1
    content = bytearray((source / file).read_bytes())
    content[len(content) // 2] ^= 1
    (source / file).write_bytes(content)
    with (
        pytest.raises(
            UserError, match=rf"^checkpoint\.initial_load_path: .*step-8 is damaged: {says}.*; copy it"
        ),
        islands.signals_kept(),
    ):
        train("diloco", tmp_path / "damaged", checkpoint=begin_with(source), steps=9)


class Numbers(IterableDataset):
    """0, 1, 2, ..."""

    def __init__(self) -> None:
        self.next = 0

    def __iter__(self) -> Iterator[int]:
        while True:
            self.next += 1
            yield self.next - 1

    def state_dict(self) -> dict[str, int]:
        return {"next": self.next}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.next = state["next"]


@pytest.mark.titan03
def test_torchtitans_loader_resumes_only_with_the_same_rank_count(tmp_path: Path) -> None:
    from torchtitan.components.dataloader import ParallelAwareDataloader

    loader = ParallelAwareDataloader(Numbers(), dp_rank=0, dp_world_size=1, batch_size=2)
    read = iter(loader)
    assert [next(read).tolist() for _ in range(2)] == [[0, 1], [2, 3]]
    dcp.save({"dataloader": loader}, checkpoint_id=str(tmp_path), no_dist=True)
    held = names_in(str(tmp_path))
    same = ParallelAwareDataloader(Numbers(), dp_rank=0, dp_world_size=1, batch_size=2)
    assert go_on_reading(same, str(tmp_path), held) == ""
    assert next(iter(same)).tolist() == [4, 5]
    more = ParallelAwareDataloader(Numbers(), dp_rank=0, dp_world_size=2, batch_size=2)
    why = go_on_reading(more, str(tmp_path), held)
    assert why == "TorchTitan's loader was saved for 1 data-parallel ranks, and there are 2"
    assert next(iter(more)).tolist() == [0, 1]
    other = tiny.SyntheticDataLoader.Config()
    corpus = other.build(dp_world_size=1, dp_rank=0, tokenizer=None, seq_len=8, local_batch_size=1)
    assert go_on_reading(corpus, str(tmp_path), held).endswith("has no position for this data loader")


def test_a_warm_start_restores_the_saved_streams_and_begins_the_others(tmp_path: Path) -> None:
    loader = Shares({"source/0": 7})
    dcp.save({"dataloader": loader}, checkpoint_id=str(tmp_path), no_dist=True)
    fresh = Shares({"source/0": 0, "source/1": 0, "source/2": 0})
    assert go_on_reading(fresh, str(tmp_path), names_in(str(tmp_path))) == ""
    assert fresh.positions() == {"source/0": 7, "source/1": 0, "source/2": 0}
    fresh.refusal = "data.seed: was 0 in the checkpoint and is 1 now"
    assert go_on_reading(fresh, str(tmp_path), names_in(str(tmp_path))) == fresh.refusal


class Shares:
    """A loader that reads streams, as ``CorpusDataLoader``. refusal: what it says to a state that it cannot go on from."""

    def __init__(self, at: dict[str, int]) -> None:
        self.at, self.refusal = at, ""

    def positions(self) -> dict[str, int]:
        return dict(self.at)

    def assign(self, positions: dict[str, int]) -> None:
        self.at = dict(positions)

    def state_dict(self) -> dict[str, Any]:
        return {"positions": json.dumps(self.at)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if self.refusal:
            raise UserError(self.refusal)
        self.at = json.loads(state["positions"])
