"""A trainer starts without the modules that TorchTitan imports for other features, and each still works at its first use."""

import subprocess
import sys

import pytest

from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.titan import deferred_imports
from torchtitan_diloco.titan.deferred_imports import deferring_imports
from torchtitan_diloco.util.versions import SERIES, installed


@pytest.fixture
def heavy(tmp_path, monkeypatch):
    """A module of this name is deferred."""
    (tmp_path / "heavy.py").write_text("class Table: pass\nSIZE = 7\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(deferred_imports, "DEFERRED", {"heavy": ("Table",), "absent": ("Table",)})
    monkeypatch.setattr(deferred_imports, "IMPORTED_LATER", "json")
    monkeypatch.setattr(deferred_imports, "CHECKED_VERSION", installed("torchtitan"))
    yield
    sys.modules.pop("heavy", None)


@pytest.mark.usefixtures("heavy")
def test_a_stand_in_imports_its_module_at_the_first_use():
    with deferring_imports():
        import heavy
        from heavy import Table

        with pytest.raises(ModuleNotFoundError):
            import absent  # noqa: F401
    assert "heavy" not in sys.modules
    assert isinstance(Table(), heavy.Table) and heavy.Table is sys.modules["heavy"].Table


@pytest.mark.usefixtures("heavy")
def test_a_name_that_is_not_listed_imports_the_module_at_once():
    with deferring_imports():
        from heavy import SIZE, Table
    assert SIZE == 7 and Table is sys.modules["heavy"].Table


@pytest.mark.usefixtures("heavy")
def test_another_release_of_torchtitan_gets_no_stand_in(monkeypatch):
    monkeypatch.setattr(deferred_imports, "CHECKED_VERSION", "0.0.1")
    with deferring_imports():
        from heavy import Table
    assert isinstance(Table, type)


@pytest.mark.slow
@pytest.mark.skipif(SERIES != "0.5", reason="needs TorchTitan 0.5")
def test_a_trainer_on_a_cpu_is_built_without_the_deferred_modules_and_the_compiler():
    """If this fails after an upgrade of TorchTitan, check its imports against ``DEFERRED``."""
    program = """
import sys
from torchtitan_diloco.train import end, import_trainer
import_trainer()
from tests.helpers import tiny
with tiny.single_rank():
    tiny.build_trainer(tiny.tiny_trainer_config())
print("loaded:", *sys.modules.keys() & {"openai", "datasets", "cutlass", "torch._inductor.compile_fx"})
end(0)
"""
    program = f"import sys; sys.path[:0] = {sys.path!r}{program}"
    printed = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=HANG_S)
    assert printed.splitlines()[-1] == "loaded:"
