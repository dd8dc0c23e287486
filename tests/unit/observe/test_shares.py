"""Each island's share of the merge weight, beside its share of the merged tokens."""

import msgspec
import pytest

from harness.event_logs import EPOCH, EventLog
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.observe.summary.folder import RunFolder, read_folders
from torchtitan_diloco.observe.summary.model import Run
from torchtitan_diloco.observe.views.dashboard import dashboard
from torchtitan_diloco.observe.views.status import run_status
from torchtitan_diloco.outer.outliers import DeltaReport
from torchtitan_diloco.outer.quorum import low_weight_warning
from torchtitan_diloco.semi_sync.guard.deltas import round_fields

SQUARED = [16 / 17, 1 / 17]


def merge(log, batches, weights, slots=2, participants=None, **fields):
    """Log slots of ten steps, in which the participants have these batches."""
    participants = participants or list(range(len(batches)))
    for _ in range(slots):
        log.step += 10
        log.event("inner", 1, loss=3.0, tokens=batches[log.island], seconds=0.1)
        usual = {"tokens": 10 * sum(batches[i] for i in participants), "local_steps": 10}
        log.slot(0, participants, weights=weights, **usual | fields)
    return log


def started(island, islands=2):
    return EventLog(island, islands).start().join()


def shares(run):
    status = run_status(read_folders(run))
    found = [row[key] for row in status["islands"] for key in ("merge_weight", "token_share")]
    return pytest.approx(found), [warning for warning in status["warnings"] if "hardly counts" in warning]


@pytest.mark.parametrize("visible", [(0, 1), (0,), (1,)])
def test_every_view_shows_that_a_quarter_of_the_batch_hardly_counts(tmp_path, capsys, visible):
    for island in visible:
        merge(started(island), [400, 100], SQUARED).write(tmp_path)
    found, (warning,) = shares(tmp_path)
    assert found == [16 / 17, 0.8, 1 / 17, 0.2]
    assert " merges, island 1 has 20% of the merged tokens but only 6% of the merge weight" in warning
    assert "gradient accumulation" in warning
    assert dispatch(["status", str(tmp_path), "--details"]) == 0
    screen = " ".join(capsys.readouterr().out.split())
    assert "weight token share" in screen and " 94% 80% " in screen and warning in screen
    as_from_a_hub = msgspec.json.decode(msgspec.json.encode(read_folders(tmp_path)), type=Run)
    page = str(dashboard(as_from_a_hub))
    assert "token share" in page and warning in page


def test_the_warning_ends_once_the_slots_use_other_weights(tmp_path):
    for island in range(2):
        merge(merge(started(island), [400, 100], SQUARED, 50), [400, 100], [0.8, 0.2], 20).write(tmp_path)
    assert shares(tmp_path) == ([0.8, 0.8, 0.2, 0.2], [])


def test_a_large_island_that_has_just_joined_gets_no_warning(tmp_path):
    merge(merge(started(1), [400, 100], [1.0], 19, [1]), [400, 100], SQUARED, 1).write(tmp_path)
    assert shares(tmp_path) == ([16 / 17 / 20, 0.04, 1 - 16 / 17 / 20, 0.96], [])


def test_late_reports_do_not_move_the_shares(tmp_path):
    for island, slots in enumerate([6, 2, 3]):
        merge(started(island, 3), [200, 100, 100], [0.5, 0.25, 0.25], slots).write(tmp_path)
    assert shares(tmp_path) == ([0.5, 0.5, 0.25, 0.25, 0.25, 0.25], [])


def test_the_largest_island_is_not_told_to_accumulate(tmp_path):
    for island in range(3):
        merge(started(island, 3), [800, 100, 100], [1 / 3] * 3).write(tmp_path)
    (warning,) = shares(tmp_path)[1]
    assert "island 0 has 80%" in warning and "semi_sync.merge.weight" in warning


@pytest.mark.parametrize("batches, weighting", [([200, 100], ""), ([800, 100], "adaptive")])
def test_an_island_whose_late_deltas_are_discounted_is_not_told_to_accumulate(tmp_path, batches, weighting):
    for island in range(2):
        merge(EventLog(island).start(weighting=weighting).join(), batches, [0.97, 0.03]).write(tmp_path)
    (warning,) = shares(tmp_path)[1]
    assert "arrive late" in warning and "accumulation" not in warning


def test_gossip_events_hold_only_their_own_tokens(tmp_path):
    for island, tokens in enumerate([4000, 1000]):
        merge(started(island), [400, 100], SQUARED, method="gossip", tokens=tokens).write(tmp_path)
    assert shares(tmp_path)[0] == [16 / 17, 0.8, 1 / 17, 0.2]


def test_older_logs_have_no_token_share(tmp_path):
    for island in range(2):
        started(island).train(20).write(tmp_path)
    assert shares(tmp_path) == ([0.5, None, 0.5, None], [])


def test_events_have_the_islands_steps_with_the_guard_off():
    assert round_fields(DeltaReport("off", 5.0, 0.0, 10, 0.0)) == {"local_steps": 10}


def test_half_the_token_share_is_the_threshold():
    assert low_weight_warning(1, 0.1, 0.2) is None and low_weight_warning(1, 0.099, 0.2)


def test_one_sites_folder_predicts_the_time_left_from_tokens_and_not_from_weights(tmp_path):
    left = []
    for visible in (0, 1), (0,), (1,):
        for island in visible:
            log = merge(started(island), [400, 100], [2 / 3, 1 / 3])
            log.event("budget", tokens=60_000, merged=10_000, configured=60_000).write(
                tmp_path / str(visible)
            )
        run = RunFolder(tmp_path / str(visible), now=lambda: EPOCH + 3).read()
        left.append(run_status(run)["time_left_s"])
    assert left[0] > 0 and left == pytest.approx([left[0]] * 3)
