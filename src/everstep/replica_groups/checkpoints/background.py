"""Runs one save of an `es.Checkpointer` while training continues, and logs delays and failures."""

import logging
import time
from collections.abc import Callable

from everstep.errors import EverstepError
from everstep.replica_groups.checkpoints.saving import NotReadable, Saving, Writer
from everstep.replica_groups.checkpoints.time_limit import Progress, TimedWork
from everstep.replica_groups.checkpoints.tree import StateCopy
from everstep.storage.file_system import SaveAbandoned

_POLL_S = 0.5

log = logging.getLogger("everstep")


class BackgroundSave:
    """A save in the background, with its timeout and its log messages."""

    def __init__(
        self,
        writer: Writer,
        job: str,
        step: int,
        copy: StateCopy,
        *,
        timeout_s: float,
        previous: BackgroundSave | None,
        is_last: bool,
        on_complete: Callable[[float], None],
        on_failure: Callable[[float, str], None],
    ) -> None:
        """Prepare to write `copy` as the checkpoint of `step`. `job` is the job's name.

        `previous` is an earlier save that still runs, if any. `is_last` is True for the save with
        which the job ends. Both callbacks get the time at which the save began, and `on_failure`
        also the reason.
        """
        self.is_last = is_last
        self.has_timed_out = False
        # The reason why the checkpoint was not written, or "".
        self.failure = ""
        self._step = step
        self._rank = writer.rank
        self._copy = copy
        self._timeout_s = timeout_s
        self._previous = previous
        self._on_complete = on_complete
        self._on_failure = on_failure
        self._started_at = time.monotonic()
        # Rank 0 sets this once the checkpoint is written. The save then proceeds to delete old
        # checkpoints, and an error or a timeout during that is not a failure of the checkpoint.
        self._is_complete = False
        self._has_warned_late = False
        self._progress = Progress()
        self._saving = Saving(writer, job, step, copy, self._progress)
        self._work = TimedWork(
            self._run, self._progress, timeout_s, on_late=self._on_late, on_timeout=self._on_timeout
        )

    def start(self) -> None:
        self._work.start()

    @property
    def is_over(self) -> bool:
        """Whether the save has completed, failed, timed out or been cancelled."""
        return self._work.is_over.is_set()

    def wait(self, timeout_s: float) -> bool:
        return self._work.is_over.wait(timeout_s)

    def cancel(self) -> None:
        self._work.cancel()
        self._copy.release()

    def warn_late(self, why: str) -> None:
        if self._rank == 0 and not self._has_warned_late:
            self._has_warned_late = True
            took_s = time.monotonic() - self._started_at
            log.warning("%s is still not finished after %.0f s: %s", self._description, took_s, why)

    @property
    def _description(self) -> str:
        if self._is_complete:
            return f"the deletion of old checkpoints after step {self._step}"
        of_rank = f"rank {self._rank}'s part of " if self._rank else ""
        return f"{of_rank}the checkpoint of step {self._step}"

    # ---- these run on the save's background threads

    def _run(self) -> None:
        """Write this rank's data. Rank 0 also waits for the others and completes the checkpoint."""
        try:
            if self._rank == 0:
                self._lead()
            else:
                self._saving.follow()
                # When the job ends, it waits only for the latest save. So this save must not finish
                # before the previous save.
                self._wait_for_previous()
        except SaveAbandoned:
            # The save was cancelled, or it has timed out and `_on_timeout` reports that.
            pass
        except NotReadable as error:
            self._report_failure(str(error), outcome="is unusable")
        except Exception as error:
            # No exception may escape this thread. The failure is logged, and training continues.
            is_expected_error = isinstance(error, EverstepError)
            self._report_failure(
                str(error) if is_expected_error else f"{type(error).__name__}: {error}"
            )
        finally:
            self._copy.release()

    def _lead(self) -> None:
        """Do rank 0's work: write and complete the checkpoint, and delete old ones."""
        self._saving.lead(self._wait_for_previous)
        # Free the copied tensors now, before `clean_up` deletes old checkpoints.
        self._copy.release()
        self._saving.read_back_if_first()
        self._is_complete = True
        self._on_complete(self._started_at)
        log.info("saved %s in %.1f s", self._saving.url, time.monotonic() - self._started_at)
        self._saving.clean_up()

    def _wait_for_previous(self) -> None:
        """Wait for the previous save, which may still run when the job's last save begins.

        The wait counts as progress, so this save does not time out meanwhile. The wait still
        ends, since the previous save has its own timeout.
        """
        previous, self._previous = self._previous, None
        while previous is not None and not previous.wait(min(_POLL_S, self._timeout_s / 10)):
            self._progress.record()

    def _on_late(self) -> None:
        self.warn_late(
            f"it has waited {self._progress.stalled_s:.0f} s for {self._progress.waiting_for}, and "
            f"will time out after {self._timeout_s:.0f} s"
        )

    def _on_timeout(self) -> None:
        self.has_timed_out = True
        self._copy.release()
        self._report_failure(
            f"it timed out after {self._timeout_s:.0f} s of waiting for "
            f"{self._progress.waiting_for}; Checkpointer(timeout_s=...) sets this timeout"
        )

    def _report_failure(self, why: str, outcome: str = "was not written") -> None:
        if self._is_complete:
            log.warning("old checkpoints cannot be deleted now (%s)", why)
            return
        self.failure = why
        self._on_failure(self._started_at, why)
        if self.is_last:
            log.error("%s %s (%s), and the job ends without it", self._description, outcome, why)
        else:
            log.error("%s %s (%s); training continues", self._description, outcome, why)
