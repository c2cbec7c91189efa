"""A healthy wait is no warning, and ranks of uneven speed do not fill the log."""

import logging

from everstep.replica_groups.engine.step.wait_log import WaitLog


def logged(caplog, waits):
    """Return the lines for these waits, each with its reason and its seconds."""
    log = WaitLog(logging.getLogger("everstep.waits"))
    for number, (why, seconds) in enumerate(waits):
        since = 10_000.0 * number
        for second in range(seconds + 1):
            log.note(why, since, since + second)
    return [f"{record.levelname} {record.getMessage()}" for record in caplog.records]


def test_a_wait_of_some_steps_is_said_once(caplog):
    waits = [("an invitation", 180), ("the other ranks", 5), ("the other ranks", 5), ("a vote", 0)]
    assert logged(caplog, waits) == ["INFO waiting: an invitation", "INFO waiting: the other ranks"]


def test_each_long_wait_is_a_warning(caplog):
    lines = logged(caplog, [("more groups", 3600)] * 2)
    assert lines[1:] == ["WARNING waiting for 5 min: more groups"] * 2
