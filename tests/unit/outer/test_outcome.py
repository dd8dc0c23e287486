"""The sentences that released islands and hubs send keep their meaning."""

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
def test_a_released_sentence_arrives_as_a_typed_reason(sentence, failure, outliers):
    record = SlotRecord.from_json(SlotRecord(0, "failed").to_json() | {"reason": sentence})
    assert record.failure is failure
    assert record.outliers == outliers
    assert record.to_json()["reason"] == sentence
