"""The table of the cases in which a joining island starts, continues or ends a run over gloo."""

from dataclasses import replace
from pathlib import Path

import pytest
from msgspec.structs import replace as changed

from torchtitan_diloco.exchange.gloo.start_rule import Action, Candidate, Facts, decide
from torchtitan_diloco.net.marks import Mark
from torchtitan_diloco.outer.history.lineage import AWAITED, RANDOM, Origin
from torchtitan_diloco.outer.history.membership import SavedMembership
from torchtitan_diloco.outer.history.rollback import Rollback, standing

RUN, EARLIER_RUN, BUDGET, END_TIME = 500, 100, 1000, 900.0
ROLLED_BACK = standing(950, 10)

NEW = Facts(me=Candidate(0), length=BUDGET, founder=0, num_islands=2, override=Path("resume-alone"))
"""Island 0 with an empty folder."""
LAST = replace(
    NEW,
    me=Candidate(0, 400, is_new=False, reach=100),
    origin=Origin(RANDOM, RUN),
    saved=SavedMembership().admit(0),
    awaited=[],
)
"""Island 0 with 400 tokens, as the run's last member."""
BEHIND = replace(LAST, saved=SavedMembership().admit(0).admit(1), awaited=[1])
OVERTAKING = replace(BEHIND, may_overtake=True)

MISSED = replace(LAST, missed=[Rollback(950, 40, 5, "", (), {})], has_snapshot=True)
"""Its 400 tokens are discarded by a rollback at another site."""


def trained(island, tokens, **more):
    return changed(Mark(island, RUN, standing=tokens, length=BUDGET, since=600.0), **more)


def ended(island, tokens=BUDGET, **more):
    return changed(Mark(island, RUN, standing=tokens, length=BUDGET, ended=END_TIME), **more)


def emptied(island):
    return Mark(island)


def me(**values):
    return {"me": LAST.me._replace(**values)}


FINAL = ended(1, holders=(0,), place="beta:/run")

CASES = {
    # A new run.
    "the first island starts it": (NEW, {}, Action.FOUND),
    "another island waits for the first": (NEW, {"founder": 1}, "island 1 (lighthouse.first_island)"),
    "an added site does not stand in for the first": (NEW, {"founder": 1, "others": [Candidate(2)]}, "island 1"),
    "all islands start it together": (NEW, {"founder": None, "others": [Candidate(1)]}, Action.BOOTSTRAP),
    "too few islands wait": (NEW, {"founder": None, "found": "any"}, "2 islands"),
    "fewer start it after the timeout": (NEW, {"founder": None, "found": "any", "is_overdue": True}, Action.BOOTSTRAP),
    "nothing is decided without the marks": (NEW, {"marks": None}, "status page"),
    # A warm start.
    "an island without the weights waits": (NEW, {"origin": Origin(AWAITED), "founder": 1}, "the initial weights"),
    "it also waits after the timeout": (
        NEW, {"origin": Origin(AWAITED), "founder": None, "found": "any", "is_overdue": True}, "the initial weights",
    ),
    "it also waits despite the override": (
        NEW, {"origin": Origin(AWAITED), "founder": 1, "is_overridden": True}, "the initial weights",
    ),
    "it also waits as the last member": (
        LAST, {"me": Candidate(0), "origin": Origin(AWAITED), "founder": 1}, "the initial weights",
    ),
    "the first island yields to pretrained weights": (NEW, {"others": [Candidate(1, standing=1)]}, "first_island"),
    "the island with those weights starts": (
        NEW, {"me": Candidate(1, standing=1), "others": [Candidate(0)]}, Action.FOUND,
    ),
    # A purge.
    "the first island waits for a holder": (NEW, {"marks": [trained(1, 400)]}, "island 1, which holds"),
    "it knows a holder from its own mark": (NEW, {"marks": [trained(0, 400, holders=(1,))]}, "island 1, which holds"),
    "it starts again if it was the only holder": (NEW, {"marks": [trained(0, 400)]}, Action.FOUND),
    "it starts again once all holders are empty": (NEW, {"marks": [trained(1, 400), emptied(1)]}, Action.FOUND),
    "it starts again with the override": (NEW, {"marks": [trained(1, 400)], "is_overridden": True}, Action.FOUND),
    "it joins a running holder": (NEW, {"is_running": True, "is_primary": True}, Action.JOIN),
    # A stopped run.
    "the last member resumes": (LAST, {"marks": [trained(1, 300)]}, Action.RESTART),
    "another member waits": (BEHIND, {"marks": [trained(1, 450)]}, "may have trained on"),
    "running islands may lack the newest model": (BEHIND, {"is_running": True}, "may have trained on"),
    "it resumes if that member was purged": (BEHIND, {"marks": [trained(1, 450), emptied(1)]}, Action.OVERTAKE),
    "but not if a third site is ahead": (BEHIND, {"marks": [trained(2, 420), emptied(1)]}, "island 1"),
    "the override resumes": (BEHIND, {"is_overridden": True}, Action.TAKE_OVER),
    "the last member waits for one that has taken over": (LAST, {"marks": [trained(1, 450, term=7)]}, "island 1"),
    "it takes over again if it is ahead": (LAST, {"marks": [trained(1, 300, term=7)]}, Action.OVERTAKE),
    # Overtaking.
    "a small lead is passed": (OVERTAKING, {"marks": [trained(1, 500)]}, Action.OVERTAKE),
    "a large lead is not": (OVERTAKING, {"marks": [trained(1, 501)]}, "island 1"),
    "waiting sites pass it together": (
        OVERTAKING, {"marks": [trained(1, 550)], "others": [Candidate(2, 100, False, 50)]}, Action.OVERTAKE,
    ),
    "only the best of them decides": (
        OVERTAKING, {"marks": [trained(1, 500)], "others": [Candidate(2, 450, False, 50)]}, "island 1",
    ),
    "an unknown lead is not passed": (OVERTAKING, {}, "island 1"),
    "nor is a site that may have finished": (OVERTAKING, {"marks": [trained(1, 400, is_ending=True)]}, "island 1"),
    "nor is a rollback": (OVERTAKING, {"marks": [trained(1, ROLLED_BACK)]}, "island 1"),
    "a purged site has no lead": (OVERTAKING, {"marks": [trained(1, 900), emptied(1)]}, Action.OVERTAKE),
    "an overtaking that has failed is not resumed": (
        LAST, {"may_overtake": True, "saved": SavedMembership(7).admit(0), "marks": [trained(1, 900)]}, "island 1",
    ),
    "a site that the user has given up has no lead": (
        LAST,
        {"may_overtake": True, "saved": SavedMembership(7).admit(0), "marks": [trained(1, 900)], "abandoned_term": 7},
        Action.RESTART,
    ),
    # The end.
    "a queued site learns of it": (BEHIND, {"marks": [ended(1)]}, Action.END),
    "so does the last member of a fork": (LAST, {"marks": [ended(1)]}, Action.END),
    "so does an island that never took part": (NEW, {"marks": [ended(1)], "founder": 1}, Action.END),
    "unless it would start a repetition": (NEW, {"marks": [ended(1)]}, "holds the final model"),
    "or a repetition would wait for it": (NEW, {"marks": [ended(1)], "founder": None}, "holds the final model"),
    "it holds with a lowered budget": (BEHIND, {"marks": [ended(1, tokens=600)]}, Action.END),
    "a history with more tokens goes on": (LAST, {"marks": [ended(1, tokens=399)]}, Action.RESTART),
    "so does the next best one if the final model is purged": (BEHIND, {"marks": [ended(1), emptied(1)]}, Action.OVERTAKE),
    "the end of another run does not count": (BEHIND, {"marks": [ended(1, began=EARLIER_RUN)]}, "island 1"),
    "a run without an identity believes any end": (BEHIND, {"marks": [ended(1)], "origin": Origin("")}, Action.END),
    "later progress supersedes it": (BEHIND, {"marks": [ended(1), trained(1, 300, since=950.0)]}, "island 1"),
    "so does a rollback": (BEHIND, {"marks": [ended(1), trained(1, ROLLED_BACK)]}, "island 1"),
    "a late mark of earlier progress does not": (BEHIND, {"marks": [ended(1), trained(2, 990)]}, Action.END),
    "a finished island may go back": (LAST, {"marks": [ended(0)]}, Action.RESTART),
    "a higher budget reopens it": (BEHIND, {"marks": [ended(1)], "length": 2000, **me(standing=BUDGET)}, Action.OVERTAKE),
    "that needs the final model": (BEHIND, {"marks": [ended(1)], "length": 2000}, "submit that site again"),
    "a rollback reopens it": (BEHIND, {"marks": [ended(1)], **me(standing=ROLLED_BACK)}, Action.OVERTAKE),
    # A rollback.
    "its site need not wait for a discarded history": (
        BEHIND, {"marks": [trained(1, 900)], **me(standing=ROLLED_BACK)}, Action.OVERTAKE,
    ),
    "but for an island that has followed it": (
        BEHIND, {"marks": [trained(1, ROLLED_BACK + 5)], **me(standing=ROLLED_BACK)}, "island 1",
    ),
    "and for one that has left no mark": (BEHIND, {"marks": [trained(2, 9)], **me(standing=ROLLED_BACK)}, "island 1"),
    "the last member does not resume a discarded history": (
        MISSED, {"marks": [trained(1, ROLLED_BACK)], "fallback": 10, "has_target": True}, "since the rollback to step 40",
    ),
    "nor does it join one": (
        MISSED, {"marks": [trained(1, ROLLED_BACK)], "is_running": True, "is_primary": True}, "island 1",
    ),
    "it learns of the rolled-back run's end": (MISSED, {"marks": [ended(1, ROLLED_BACK)]}, Action.END),
    "it repeats a rollback whose history is lost": (
        MISSED, {"marks": [trained(1, ROLLED_BACK), emptied(1)], "fallback": 10}, Action.ROLL_BACK,
    ),
    "the earlier end does not stand again": (
        MISSED, {"marks": [ended(2, 10), trained(1, ROLLED_BACK), emptied(1)], "fallback": 10}, Action.ROLL_BACK,
    ),
    "it waits for a site that may lose less": (
        MISSED, {"marks": [trained(2, 300)], "fallback": 5}, "island 2, which may be able",
    ),
    "but not for one that has said otherwise": (
        MISSED, {"marks": [trained(2, 300, fallback=5)], "fallback": 5}, Action.ROLL_BACK,
    ),
    "it waits if only discarded states are left": (MISSED, {}, "all others are discarded"),
    "the override repeats the rollback too": (
        MISSED, {"marks": [trained(1, ROLLED_BACK)], "is_overridden": True}, Action.ROLL_BACK,
    ),
    "a last member without a model begins a rolled-back run anew": (
        MISSED, {"me": Candidate(0), "marks": [trained(1, ROLLED_BACK), emptied(1)]}, Action.FOUND,
    ),
    # The same name again.
    "one empty folder does not repeat a finished run": (NEW, {"marks": [FINAL]}, "holds the final model at beta:/run"),
    "the wait names the command that does": (NEW, {"marks": [FINAL, emptied(0)]}, "`touch resume-alone`"),
    "that command repeats it": (NEW, {"marks": [FINAL], "is_overridden": True}, Action.FOUND),
    "so does the return of every holder without a model": (NEW, {"marks": [FINAL, emptied(1)]}, Action.FOUND),
    "a holder that waits without one has returned": (NEW, {"marks": [FINAL], "others": [Candidate(1)]}, Action.FOUND),
    "an unfinished holder counts too": (NEW, {"marks": [trained(2, 900), FINAL, emptied(1)]}, "island 2, which holds"),
    "a late site that could start alone does not repeat it": (
        NEW, {"marks": [ended(1)], "founder": None, "found": "any"}, Action.END,
    ),
    "a higher budget needs the final model": (NEW, {"marks": [FINAL], "length": 2000}, "which holds the run's model"),
    "a checkpoint of the earlier run is refused": (LAST, {"is_replaced": True}, Action.REFUSE),
}  # fmt: skip


@pytest.mark.parametrize("facts, changes, expected", CASES.values(), ids=CASES)
def test_the_rule(facts, changes, expected):
    """A text stands for a wait whose goal contains it."""
    decision = decide(replace(facts, **changes))
    if isinstance(expected, str):
        assert decision.action is Action.WAIT and expected in decision.why
    else:
        assert decision.action is expected


@pytest.mark.parametrize("facts, changes, _", CASES.values(), ids=CASES)
def test_no_message_advises_giving_up_a_model(facts, changes, _):
    why = decide(replace(facts, **changes)).why
    assert not any(advice in why for advice in ("abandon", "delete", "folder away"))
