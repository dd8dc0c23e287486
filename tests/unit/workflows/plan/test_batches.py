"""`plan` and `validate` show each island's shares, and `plan` recommends batches that make its work count."""

import json
from pathlib import Path

import pytest

from torchtitan_diloco.cli import plan, validate

QUICKSTART = Path(__file__).parents[4] / "train_configs" / "quickstart.toml"
FIXED_STEP = ("--semi_sync.outer.adaptive", "false")
WARNING = "warning: island 1 has 20% of the merged tokens but only 6% of the merge weight"


def write(folder, second="", every=40):
    """The first island has four times the ranks of the second."""
    islands = f"[[islands]]\nid = 0\nranks = 4\n[[islands]]\nid = 1\nranks = 1\n{second}\n"
    (file := folder / "run.toml").write_text(
        QUICKSTART.read_text().replace("every = 10", f"every = {every}") + islands
    )
    return str(file)


def planned(capsys, file, *flags):
    plan.main([file, "--wan", "100Gbit,0ms", "--step-s", "1", "--json", *flags])
    found = json.loads(capsys.readouterr().out)
    return found["shares"][1], found["recommendation"]["batches"][1]


def test_validate_warns_about_batches_of_4_to_1_unless_the_step_is_adaptive(tmp_path, capsys):
    validate.main([write(tmp_path), *FIXED_STEP])
    output = capsys.readouterr().out
    assert (
        "Island 0: 512 tokens per step on 4 ranks, 80% of all tokens, 94% of the merge weight" in output
        and WARNING in output
    )
    validate.main([write(tmp_path)])
    output = capsys.readouterr().out
    assert "20% of all tokens, 33% of the merge weight" in output and "hardly counts" not in output


def test_following_the_recommendation_gives_the_island_its_share(tmp_path, capsys):
    plan.main(
        [
            write(tmp_path),
            "--wan",
            "100Gbit,0ms",
            "--step-s",
            "1",
            *FIXED_STEP,
            "--semi_sync.keep_pace",
            "false",
        ]
    )
    output = capsys.readouterr().out
    assert (
        WARNING in output
        and "island 1, set training.global_batch_size = 4 and semi_sync.sync_every = 10." in output
    )
    share, batch = planned(
        capsys, write(tmp_path, "training.global_batch_size = 4\nsemi_sync.sync_every = 10"), *FIXED_STEP
    )
    assert share["weight"] == pytest.approx(share["tokens"]) == pytest.approx(0.2)
    assert batch["is_current"] and batch["accumulation"] == 4


@pytest.mark.parametrize("every, accumulation", [(40, 4), (10, 2), (4, 1)])
def test_accumulation_leaves_five_steps_in_an_interval(every, accumulation, tmp_path, capsys):
    decoupled = "--semi_sync.method", "decoupled", "--transport.kind", "hub"
    batch = planned(capsys, write(tmp_path, every=every), *decoupled)[1]
    assert (batch["accumulation"], batch["global_batch_size"], batch["sync_every"]) == (
        accumulation,
        accumulation,
        None,
    )


def test_a_batch_for_an_assumed_number_of_ranks_has_a_warning(tmp_path, capsys):
    file = Path(write(tmp_path))
    file.write_text(file.read_text().replace("\nranks = ", "\ntraining.local_batch_size = "))
    plan.main([str(file), "--wan", "100Gbit,0ms", "--step-s", "1"])
    assert "warning: that batch is for 8 ranks" in capsys.readouterr().out


def test_a_method_without_deltas_has_no_shares(tmp_path, capsys):
    validate.main([write(tmp_path), "--semi_sync.method", "none"])
    assert "merge weight" not in capsys.readouterr().out
