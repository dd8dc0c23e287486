"""Run codec tests with both the torch and the compiled kernels."""

from collections.abc import Iterator

import pytest

from tests.helpers.codec_forms import by_loops, by_torch


@pytest.fixture(scope="module", params=["compiled", "torch"])
def codec_form(request: pytest.FixtureRequest) -> Iterator[str]:
    """Named by a module's ``pytestmark``: each of its tests runs in both forms."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        (by_loops if request.param == "compiled" else by_torch)(monkeypatch)
        yield request.param
