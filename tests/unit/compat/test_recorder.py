"""The record of a release pins only the Python names that docs/guides/extending.md lists."""

import importlib
import runpy
from pathlib import Path

from tests.unit.compat.test_released_interface import breaks
from torchtitan_diloco.train import import_trainer

ROOT = Path(__file__).parents[3]


def test_records_have_the_supported_names_and_no_others() -> None:
    import_trainer()
    api = runpy.run_path(str(ROOT / "scripts/record_release.py"))["supported_api"](
        ROOT / "docs/guides/extending.md"
    )
    assert api["torchtitan_diloco.errors"].keys() == {"UserError", "Resumable"}
    assert "join" in api["torchtitan_diloco.exchange.transport"]["Transport"]
    assert "torchtitan_diloco.net.hub_messages" not in api
    assert [line for name in api for line in breaks(name, importlib.import_module(name), api[name])] == []
