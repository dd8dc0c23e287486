"""Split a test's parameters between the default tier and the full tier."""

import pytest


def slow(*values):
    """Return the values as parameters that run only in the full tier."""
    return [pytest.param(value, marks=pytest.mark.slow) for value in values]
