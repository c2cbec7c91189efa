"""One worker process that the agent has started: its output, and what is known of its end.

GroupWorkers (workers.py) keeps a StartedWorker for each worker. If a worker's error file exists,
the worker is exiting already, even if its process still runs.
"""

import dataclasses
import os
import signal
import socket
import time
from pathlib import Path

from everstep.core.error_kinds import is_caused_by_peer, is_communication_error
from everstep.launcher.workers.collective_watch import CollectiveWatch
from everstep.launcher.workers.death_watch import ExitStatus, WatchedProcess
from everstep.launcher.workers.report import Failure, log_tail, read_error
from everstep.launcher.workers.worker_logs import WorkerFiles
from everstep.monitor.processes import stat

STDOUT = 1
STDERR = 2
# This is the index of the exit status among the fields that follow the name in /proc/PID/stat.
EXIT_CODE_FIELD = 49
# A shell exits with this code if its program has aborted.
CODE_ABORTED = 128 + signal.SIGABRT


@dataclasses.dataclass(kw_only=True)
class StartedWorker:
    """The agent's record of one worker: its names, its process, its files and how it has ended."""

    # What people call the worker, such as "rank 1 of group 0".
    display_name: str
    name_at_lighthouse: str
    group: str
    # The worker's rank in its group, and its index among the group's workers on this node.
    rank: int
    local_rank: int
    process: WatchedProcess
    files: WorkerFiles
    # The worker writes to this file how far it has trained (monitor/steps_file.py).
    steps_file: Path
    # The id by which the rank monitor (monitor/reader.py), which detects hangs, knows the worker.
    monitor_id: int
    # This knows which ranks wait in a collective. Its `diagnosis` names the ranks that they wait
    # for, the `culprits`. Its `timeout` is that diagnosis once a collective has timed out.
    collectives: CollectiveWatch
    died_at: float | None = None  # seconds since the epoch
    # None while the worker runs. While it dies, this is the exit status that /proc shows. Once it
    # is reaped, this is its final exit status.
    status: ExitStatus | None = None
    was_asked_to_end: bool = False
    # The agent has got the worker's failure before the worker was reaped.
    was_reported_early: bool = False

    def has_raised(self) -> bool:
        return os.path.exists(self.files.error_file)

    def has_failed(self) -> bool:
        """Return whether the worker has ended badly, or has raised an exception and still runs."""
        if self.status is not None:
            return not self.status.is_clean
        return self.has_raised()

    def failure(self) -> Failure:
        """Describe the worker's end, as far as it is known by now."""
        failure = Failure(
            group=self.group,
            rank=self.rank,
            local_rank=self.local_rank,
            pid=self.process.pid,
            status=self.status or ExitStatus(),
            at=self.died_at or time.time(),
            raised=read_error(self.files.error_file),
            files=self.files,
            detail=self.process.why_ended,
            was_asked_to_end=self.was_asked_to_end,
        )
        if not self._has_failed_for_peer(failure):
            return failure
        found = self.collectives.diagnosis if self.process.has_hung else self.collectives.timeout
        diagnosis = "" if found is None else found.text
        return dataclasses.replace(failure, is_caused_by_peer=True, diagnosis=diagnosis)

    def _has_failed_for_peer(self, failure: Failure) -> bool:
        """Return whether the worker may have failed only because another rank was late or gone."""
        watch = self.collectives
        if self.process.has_hung:
            # A rank is in `ended_without_proof` if the agent has ended it to break a stall,
            # although nothing shows that it was the cause.
            return watch.is_waiting(self.rank) or self.rank in watch.ended_without_proof
        status = failure.status
        has_aborted = status.signal == signal.SIGABRT or status.code == CODE_ABORTED
        if not (has_aborted or status.code or failure.raised):
            return False
        # An aborted collective returns garbage, on which a script may fail in any way.
        if (timeout := watch.timeout) is not None and self.rank not in timeout.culprits:
            return True
        failed_at = time.monotonic() - (time.time() - failure.began_at)
        # If the rank may have been stalled, any communication error counts. If it was stepping as
        # usual, the error must itself say that another rank was late or gone.
        may_have_timed_out = watch.may_have_timed_out(self.rank, failed_at)
        if failure.raised is not None:
            is_of_peer = is_communication_error if may_have_timed_out else is_caused_by_peer
            return is_of_peer(failure.raised.stack)
        # NCCL's watchdog aborts the process, and a command of `--no-python` writes no error file.
        if may_have_timed_out and (has_aborted or watch.has_stepped(self.rank)):
            return True
        # Only the output can show that such a worker has lost its connection to a dead peer.
        return any(is_caused_by_peer(stream.tail()) for stream in self.files.streams)

    def output_tail(self) -> str:
        """Return the end of the worker's output, under a heading with its rank and host."""
        tails = [(stream.destination, stream.tail()) for stream in self.files.streams]
        # A stream that bypasses the agent may still go to a file, as with `everstep run > out.log`.
        # /proc shows which file that is.
        paths = [os.path.realpath(f"/proc/{self.process.pid}/fd/{fd}") for fd in (STDOUT, STDERR)]
        tails += [(path, log_tail(path)) for path in dict.fromkeys(paths)]
        parts = [f"{where}:\n{tail}" for where, tail in tails if tail]
        if not parts:
            parts.append(
                "it has written nothing, or only to a pipe that it inherited from the agent: with "
                "`everstep run --tee 3`, that output is shown here too"
            )
        heading = f"== {self.display_name} on {socket.gethostname()}"
        return "\n\n".join([heading, *parts])


def dying_status(pid: int) -> ExitStatus:
    """Return the exit status of a process that is ending, as far as /proc shows it already."""
    fields = stat(f"/proc/{pid}/stat")
    if not fields:
        return ExitStatus()
    # As in wait(2), the lowest 7 bits are the signal, and the second byte is the exit code.
    status = int(fields[EXIT_CODE_FIELD])
    signal_number = status & 0x7F
    return ExitStatus(signal=signal_number) if signal_number else ExitStatus(code=status >> 8)
