"""Opens one shard of an `es.ShardedLoader`, and seeks and retries in the background.

A seek may take long, and a read that has failed is tried again until it works. Both happen on a
thread of their own. It hands the training thread an OpenShard, and then ends. Retries first read
other data, the *control*, to tell a damaged shard from a storage outage. A ReadTrial
(core/batches/read_trial.py) counts the failures at one place, and sets the pauses.
"""

import contextlib
import logging
import sys
import threading
import time
from collections.abc import Callable, Iterator

import torch

from everstep.core.batches.read_trial import FIRST_PAUSE_S, ReadTrial
from everstep.errors import EverstepError
from everstep.replica_groups.data.open_shard import Failure, OpenShard, Start
from everstep.replica_groups.data.read_errors import free_frames, is_transient_error, why_of

# A seek that decodes in Python holds the interpreter's lock. The training thread has to get that
# back after each of torch's operations, which takes 5 ms each time by default.
_SWITCH_INTERVAL_S = 5e-5
# A thread that is within a library when the interpreter ends may crash the process.
_JOIN_TIMEOUT_S = 5.0

log = logging.getLogger("everstep")


class ShardReader:
    """This rank's access to one shard. The training thread calls its methods."""

    def __init__(
        self,
        name: str,
        source: str,
        start: Start,
        open_at: Callable[[Start, threading.Event], OpenShard],
        can_read_other_data: Callable[[], bool],
    ) -> None:
        """`open_at` gets an event that tells it to stop. `name` is for the log.

        `source` is the shard's path or URL, or "" if it has none.
        """
        self._name = name
        self._source = source
        self._start = start
        self._open_at = open_at
        self._can_read_other_data = can_read_other_data
        self._is_closed = threading.Event()
        self._ends_pause = threading.Event()
        self._thread: threading.Thread | None = None

        # While the thread runs, only it writes the fields below.
        self.opened: OpenShard | None = None
        # The latest failure, and the trial of its place. It is None once the shard is ready.
        self.last_failure: tuple[Failure, ReadTrial] | None = None
        # An error of Everstep's own, which no further attempt would fix.
        self._refusal: EverstepError | None = None
        self._has_tried = threading.Event()

    @property
    def start(self) -> Start:
        """Where the first uncommitted batch is."""
        return self._start if self.opened is None else self.opened.start

    def open_now(self) -> None:
        """Open the shard on this thread. A failure is kept until its batch is taken."""
        self.opened = self._open_at(self._start, self._is_closed)

    def open_in_background(self) -> None:
        self._has_tried.clear()
        gpu = torch.cuda.current_device() if torch.cuda.is_initialized() else None  # type: ignore[no-untyped-call]
        self._thread = threading.Thread(
            target=self._run, args=(gpu,), name="everstep-shard", daemon=True
        )
        self._thread.start()

    def try_again(self) -> None:
        """Close the open shard, whose next batch cannot be read, and open it anew."""
        assert self.opened is not None
        assert self.opened.failure is not None
        self._start = self.opened.start
        self._note(self.opened.failure, has_control_passed=False)
        self.opened = None
        self.open_in_background()

    def commit(self, batches: int) -> None:
        """Count this many batches as committed. Do nothing while the shard is being reopened."""
        if self.opened is not None:
            self.opened.commit(batches)

    def wait(self, timeout_s: float) -> OpenShard | None:
        """Return the shard if it becomes ready within this time."""
        if self.opened is None and self._thread is not None:
            self._thread.join(timeout_s)
        if self._refusal is not None:
            raise self._refusal
        return self.opened

    def wait_for_attempt(self) -> None:
        """Wait until the thread's first attempt has worked or failed."""
        if self._thread is not None:
            self._has_tried.wait()

    def end_pause(self) -> None:
        """Have the next attempt at a failed read begin at once."""
        if self.last_failure is not None:
            self._ends_pause.set()

    def close(self, *, waits: bool = False) -> None:
        """Tell the thread to stop. With `waits`, wait up to _JOIN_TIMEOUT_S for it to end."""
        self._is_closed.set()
        self._ends_pause.set()
        if waits and self._thread is not None:
            self._thread.join(_JOIN_TIMEOUT_S)

    # ---- on the thread

    def _run(self, gpu: int | None) -> None:
        try:
            if gpu is not None:
                # A DataLoader pins memory for the device of the thread that starts it.
                torch.cuda.set_device(gpu)
            with _giving_way():
                while not self._attempt():
                    self._has_tried.set()
        except EverstepError as error:
            self._refusal = error
        finally:
            self._has_tried.set()

    def _attempt(self) -> bool:
        """Open the shard, and read the batch that has failed. Return whether the thread is done."""
        failure, trial = self.last_failure or (None, None)
        if failure is not None:
            free_frames(failure.error)
        pause_s = trial.pause_s if trial else 0.0
        self._ends_pause.wait(pause_s)
        self._ends_pause.clear()
        if self._is_closed.is_set():
            return True
        has_control_passed = pause_s > 0 and self._can_read_other_data()
        start = self._start
        # If the loader raised while it resumed from its saved `state_dict()`, that state may be at
        # fault and not the data. So seek to the batch without it.
        if has_control_passed and failure is not None and failure.may_be_of_state:
            start = start._replace(state=None)
        opened = self._open_at(start, self._is_closed)
        if failure is not None:
            opened.read_through(failure.batch)
        if self._is_closed.is_set():
            return True
        if opened.failure is not None:
            self._note(opened.failure, has_control_passed=has_control_passed)
            return False
        if failure is not None:
            log.info("resumed reading %s", self._name)
        self.last_failure = None
        self.opened = opened
        return True

    def _note(self, failure: Failure, *, has_control_passed: bool) -> None:
        """Record a failed read. `has_control_passed` says that other data was just readable."""
        now = time.monotonic()
        # `piece` is set if the loader has named the unreadable part of its shard, such as one of
        # several files.
        place = failure.piece or failure.batch
        if self.last_failure is not None and self.last_failure[1].place == place:
            trial = self.last_failure[1]
            if trial.pause_s == FIRST_PAUSE_S and not has_control_passed:
                log.warning("no other data can be read either, so %s waits", self._name)
            trial.record_failed_retry(
                now,
                has_control_passed=has_control_passed,
                is_transient=is_transient_error(failure.error, self._source),
            )
        else:
            trial = ReadTrial(place, now)
            text = "%s cannot be read (%s). Retrying; nothing has been skipped so far"
            log.warning(text, failure.piece or self._name, why_of(failure.error))
        self.last_failure = failure, trial


# The interpreter's switch interval, as each running thread has found it. The first is the script's.
_earlier_intervals: list[float] = []
_intervals_lock = threading.Lock()


@contextlib.contextmanager
def _giving_way() -> Iterator[None]:
    """Let the training thread get the interpreter's lock quickly, during the block."""
    with _intervals_lock:
        _earlier_intervals.append(sys.getswitchinterval())
        sys.setswitchinterval(_SWITCH_INTERVAL_S)
    try:
        yield
    finally:
        with _intervals_lock:
            sys.setswitchinterval(_earlier_intervals.pop())
