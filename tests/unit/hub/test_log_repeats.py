"""A warning that keeps repeating is logged rarely."""

import errno
import logging

from torchtitan_diloco.util.logs import RepeatFilter, without_repeats


def logged(events, level=logging.WARNING):
    """Return the times and texts that pass, given each warning's time and arguments."""
    repeats, passed = RepeatFilter(), []
    for at, *arguments in events:
        record = logging.LogRecord("hub", level, "", 0, "the spool %s: %s", tuple(arguments), None)
        record.created = at
        if repeats.filter(record):
            passed.append((at, record.getMessage()))
    return passed


def test_a_full_disk_is_one_line_per_spool_in_ten_minutes():
    full = lambda tick: OSError(errno.ENOSPC, "No space left on device", f".note.{tick}")
    passed = logged((tick / 4, spool, full(tick)) for tick in range(4 * 900) for spool in "ab")
    assert [at for at, _ in passed] == [0, 0, 600, 600]
    assert passed[-1][1].startswith("the spool b") and passed[-1][1].endswith("(2399 repeats were omitted)")


def test_other_causes_later_faults_and_plain_information_pass():
    assert len(logged([(0, "a", "full"), (1, "a", "gone"), (30, "a", "full")])) == 3
    assert len(logged([(0, "a", "full"), (1, "a", "full")], logging.INFO)) == 2


def test_the_filter_ends_with_its_context(caplog):
    with without_repeats():
        for _ in range(3):
            logging.getLogger("hub.spool").warning("full")
    logging.getLogger("hub.spool").warning("full")
    assert caplog.messages == ["full", "full"]
