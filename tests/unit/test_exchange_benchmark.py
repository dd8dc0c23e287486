"""The benchmark of an exchange: its command line, its tensor list, and the arithmetic between clock and verdict."""

import math

import pytest

from benchmarks import exchange, exchange_sides


def test_its_tensors_are_those_of_a_model_of_50_million_parameters():
    tensors = exchange.Shape().tensors()
    assert len(tensors) == 199
    assert sum(map(math.prod, tensors.values())) == pytest.approx(50e6, rel=1e-3)
    small = exchange.Shape(dim=8, hidden=16, layers=2, vocabulary=11)
    found = {name: tuple(p.shape) for name, p in small.model().named_parameters()}
    assert found == small.tensors()


@pytest.mark.parametrize("wrong", [["--wire", "fp32,morse"], ["--pairs", "0"], ["--layers", "x"], ["--fast"]])
def test_a_wrong_flag_is_refused(wrong, capsys):
    with pytest.raises(SystemExit) as stopped:
        exchange.parse(wrong)
    assert stopped.value.code == 2 and wrong[0] in capsys.readouterr().err


def test_parts_and_the_rest_make_up_the_median_slot():
    slots = [exchange.Slot(wall, 1.0, 10, {"wire": wall / 2, "digest": 0.1}) for wall in (1.0, 2.0, 6.0)]
    assert exchange.median_parts(slots) == pytest.approx({"wire": 1.0, "digest": 0.1, "everything else": 0.9})


def test_the_verdict_is_the_intervals():
    assert exchange.judge(0.5, 0.69, 0.7) == "met"
    assert exchange.judge(0.71, 0.8, 0.7) == "MISSED"
    assert exchange.judge(0.6, 0.8, 0.7).startswith("not resolved")


def test_a_part_is_counted_in_every_thread_and_when_it_fails(monkeypatch):
    class Machine:
        def work(self, x: int) -> int:
            return 6 // x

    clock = exchange_sides.Clock()
    monkeypatch.setattr(Machine, "work", Machine.work)
    clock.watch(Machine, "work", "work")
    assert Machine().work(2) == 3
    once = clock.spent["work"]
    with pytest.raises(ZeroDivisionError):
        Machine().work(0)
    assert clock.spent["work"] > once > 0
