"""Sizes and durations never use exponents, also where rounding reaches the next unit."""

import pytest

from torchtitan_diloco.util.units import duration, size


@pytest.mark.parametrize(
    "nbytes, text",
    [(0, "0 bytes"), (999, "999 bytes"), (23_456, "23.5 kB"), (999.6e6, "1 GB"), (2e15, "2 PB")],
)
def test_sizes(nbytes, text):
    assert size(nbytes) == text


@pytest.mark.parametrize(
    "seconds, text",
    [
        (0, "0 s"),
        (0.0999, "100 ms"),
        (3.456, "3.46 s"),
        (119, "119 s"),
        (150, "2.5 min"),
        (259_200, "3.0 days"),
    ],
)
def test_durations(seconds, text):
    assert duration(seconds) == text
