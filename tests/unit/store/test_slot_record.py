"""The sentences in the journals of earlier releases keep their meaning."""

import json

import pytest

from torchtitan_diloco.net.hub_messages import SlotRecord
from torchtitan_diloco.outer.outcome import Failure


@pytest.mark.parametrize(
    "sentence, failure, outliers",
    [
        ("no island has made a step since it last applied the fragment", Failure.IDLE, {}),
        ("no delta is finite", Failure.NO_FINITE_DELTA, {}),
        ("the outer step is not finite", Failure.OUTER_STEP_NOT_FINITE, {}),
        ("the delta of island 2 is an outlier: too large", None, {2: "too large"}),
        ("given up by island 1", None, {}),
    ],
)
def test_a_stored_sentence_becomes_fields(sentence, failure, outliers):
    stored = SlotRecord(0, "failed", reason=sentence).to_stored()
    del stored["failure"], stored["outliers"]
    record = SlotRecord.from_stored(stored)
    assert record.failure is failure
    assert record.outliers == outliers
    assert record.to_json()["reason"] == sentence
    assert SlotRecord.from_stored(json.loads(json.dumps(record.to_stored()))) == record


def test_the_wording_of_a_new_record_decides_nothing():
    stored = SlotRecord(0, "failed", reason="no delta is finite").to_stored()
    assert SlotRecord.from_stored(stored).failure is None
