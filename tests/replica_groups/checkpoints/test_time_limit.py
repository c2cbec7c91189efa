"""A save that was abandoned is over only when its failure has been recorded."""

import queue
import threading

from everstep.replica_groups.checkpoints.time_limit import Progress, TimedWork
from everstep.storage.file_system import SaveAbandoned

DEADLINE_S = 20.0


def test_work_that_timed_out_is_not_over_before_the_timeout_is_reported() -> None:
    progress = Progress()
    workers = queue.SimpleQueue()
    was_over = queue.SimpleQueue()

    def stall():
        try:
            progress.pause(DEADLINE_S)
        except SaveAbandoned:
            workers.put(threading.current_thread())

    def report_after_the_work_has_ended():
        workers.get(timeout=DEADLINE_S).join(DEADLINE_S)
        was_over.put(work.is_over.is_set())

    work = TimedWork(
        stall, progress, 0.01, on_late=lambda: None, on_timeout=report_after_the_work_has_ended
    )
    work.start()
    assert not was_over.get(timeout=DEADLINE_S)
    assert work.is_over.wait(DEADLINE_S)
