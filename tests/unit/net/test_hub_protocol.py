"""The hub's messages keep their JSON. A change needs a new protocol number."""

import json

import msgspec
import pytest

from torchtitan_diloco import __version__
from torchtitan_diloco.net import hub_protocol as p
from torchtitan_diloco.outer.outcome import Receipts
from torchtitan_diloco.util.schema import convert

RECEIPTS = Receipts(0, ())
OFFER = {"settled": True, "key": "k", "state": {}, "tensors": ["anchor.0"], "step": 3, "present": [0]}


@pytest.mark.parametrize(
    "body, data",
    [
        (
            p.Join({}, 1, {}),
            {"spec": {}, "step": 1, "state": {}, "overdue": False, "amend": False}
            | {
                "rejoins": False,
                "record_bytes": 0,
                "defaults": {"values": {}, "source": 0, "knows_spool": False},
            }
            | {"protocol": 3, "version": __version__, "folder_id": "", "started": 0.0},
        ),
        (p.Admit(2), {"slot": 2}),
        (p.Admit(2, True), {"slot": 2, "warming": True}),
        (p.Heartbeat(1, 2, 0.5), {"step": 1, "slot": 2, "idle_s": 0.5, "step_s": 0.0}),
        (p.Leave("done", []), {"reason": "done"}),
        (p.Leave("drain", [4]), {"reason": "drain", "submissions": [4]}),
        (p.PollRounds([]), {"open": []}),
        (p.PollLog("a"), {"from": "a"}),
        (p.PollLog("a", "b"), {"from": "a", "to": "b"}),
        (p.Wait("x", present=1), {"status": "wait", "why": "x", "founders": 1}),
        (p.Wait("x", awaited=p.Awaited.STATE), {"status": "wait", "why": "x", "awaited": "state"}),
        (p.SendState({"anchor.0": [(0, 8)]}), {"status": "upload", "missing": {"anchor.0": [[0, 8]]}}),
        (
            p.StateOffer(**OFFER, receipts=RECEIPTS),
            OFFER | {"receipts": msgspec.json.decode(msgspec.json.encode(RECEIPTS))},
        ),
        (p.Admitted(3, [0]), {"step": 3, "present": [0], "late": False}),
        (p.Alive(True), {"member": True, "settling": False, "lr_scales": {}}),
        (p.Pending("merge", [], []), {"status": "open", "phase": "merge", "islands": [], "missing": []}),
        (p.Consumed(4, (0, 1)), {"status": "consumed", "slot": 4, "participants": [0, 1]}),
    ],
)
def test_a_body_keeps_its_json_and_ignores_unknown_fields(body, data):
    assert json.loads(json.dumps(body.to_json())) == data
    assert type(body).from_json(data | {"newer": 1}) == body


def test_the_status_selects_the_reply():
    assert convert({"status": "take"} | OFFER, p.JoinReply) == p.TakeState()
    assert convert({"status": "behind", "reason": "r"}, p.SlotReply) == p.Behind("r")
