"""Hedged requests return the first response from any connection."""

import threading
import time

import pytest

from tests.helpers.timeouts import until
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.http.hedging import Hedge

LONG = 30.0


class Wire:
    """Three lines. stuck: those that answer only when they are let go. asked: which were asked, in order."""

    def __init__(self, stuck: str = "", broken: str = "") -> None:
        self.stuck, self.broken = stuck, broken
        self.asked: list[str] = []
        self.let_go = threading.Event()

    def __call__(self, line: str) -> str:
        self.asked.append(line)
        if line in self.stuck:
            assert self.let_go.wait(LONG)
        if line in self.broken:
            raise Unreachable(line)
        return line


def test_while_lines_answer_each_question_is_asked_once_and_the_lines_take_turns():
    wire, hedge = Wire(), Hedge("abc", LONG)
    assert [hedge.ask(wire) for _ in range(4)] == wire.asked == ["a", "b", "c", "a"]


def test_the_first_answer_counts_and_a_line_that_is_stuck_is_passed_over_until_it_is_free():
    wire, hedge = Wire(stuck="ab"), Hedge("abc", 0.01)
    assert hedge.ask(wire) == "c"
    until(lambda: sorted(wire.asked) == ["a", "b", "c"])
    assert [hedge.ask(wire) for _ in range(2)] == ["c", "c"]
    wire.let_go.set()
    for line in "abc":
        until(lambda line=line: hedge.ask(wire) == line)


def test_no_answer_from_one_line_is_not_the_end_while_another_is_asked():
    wire, hedge = Wire(stuck="a", broken="b"), Hedge("abc", 0.01)
    assert hedge.ask(wire) == "c"
    wire.let_go.set()


def test_when_all_that_were_asked_have_no_answer_that_is_reported():
    wire, hedge = Wire(broken="abc"), Hedge("abc", LONG)
    with pytest.raises(Unreachable, match=r"^a$"):
        hedge.ask(wire)
    assert wire.asked == ["a"]
    stuck, hedge = Wire(stuck="abc", broken="abc"), Hedge("abc", 0.01)

    def fail_once_all_are_asked(line: str) -> str:
        if line == "c":
            stuck.let_go.set()
        return stuck(line)

    with pytest.raises(Unreachable):
        hedge.ask(fail_once_all_are_asked)
    assert set(stuck.asked) == set("abc")


def test_a_refusal_is_an_answer():
    def refuse(line: str) -> None:
        raise RequestError("stranger", line)

    with pytest.raises(RequestError, match=r"^a$"):
        Hedge("abc", LONG).ask(refuse)


def test_lines_that_keep_failing_slowly_are_asked_only_once_each():
    asked = []

    def time_out(line: str) -> None:
        asked.append(line)
        assert len(asked) <= 3
        time.sleep(0.05)
        raise Unreachable(line)

    with pytest.raises(Unreachable):
        Hedge("abc", 0.02).ask(time_out)
