"""Decides whether this machine may take part in a job.

The decision depends on the quick checks of node_health.py, on the user's `--health-check` command,
and on how often workers have failed here. The agent asks for it before each rendezvous round.
"""

import contextlib
import logging
import os
import signal
import subprocess
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping

from everstep.launcher.health.node_health import Finding, Subject
from everstep.net.threads import start_daemon
from everstep.settings.spelling import OFF

COMMAND_TIMEOUT_S = 120.0
# If the command fails, at most this many bytes from the end of its output are logged.
LOGGED_BYTES = 1 << 20
# The reason for an exclusion quotes fewer bytes, since the lighthouse keeps only 200 characters.
QUOTED_BYTES = 150
HOUR_S = 3600.0
# The pause before a background check, and before a failed check is repeated. The resources of
# processes that have just ended may not be free at once.
PAUSE_S = 5.0

log = logging.getLogger("everstep.launcher")


class NodeHealth:
    """Checks this node before it joins, and again after each failure of a worker here.

    All groups of a node share one NodeHealth, and any thread may use it.

    A check consists of the user's command and the quick checks. `why_excluded` always waits for the
    command, but waits for the quick checks only the first time. After a failure the quick checks
    run on a background thread, and a fault that they find goes to `on_fault`, not into the result.
    If this is the job's only node, they run in the background the first time too, since no other
    machine could replace this one.

    Two kinds of fault do not exclude the node. They are logged if the first check finds them:

    - An error that a GPU had before this agent began. Otherwise no job could ever use that GPU.
    - A clock that differs from the lighthouse's. The lighthouse's clock may be the wrong one.
    """

    def __init__(
        self,
        command: str,
        failures_max: int,
        environment: Mapping[str, str] | None = None,
        run_quick_checks: Callable[[], Iterable[Finding]] = lambda: (),
        on_fault: Callable[[str], None] = log.warning,
        *,
        is_alone: bool = False,
        pause_s: float = PAUSE_S,
    ) -> None:
        """Store the settings. Nothing is checked before the first call of `why_excluded`.

        - `command` is run by /bin/sh. "" means no command. OFF also turns off the quick checks.
        - `failures_max` is the number of failures within an hour that excludes the node. With 0,
          failures never exclude it.
        - `is_alone` says that this is the job's only node.
        - `on_fault` is called when a background check finds a fault.
        """
        self._command = command
        self._environment = environment
        self._run_quick_checks = run_quick_checks
        self._on_fault = on_fault
        self._pause_s = pause_s
        self._is_alone = is_alone
        self._failures_max = failures_max
        # The times of the last `failures_max` failures, on the monotonic clock.
        self._failure_times: deque[float] = deque(maxlen=max(1, failures_max))
        self._last_failure = ""
        self._name_of_last_failure = ""
        # If too many failures have excluded this node, this is the `name` that `worker_failed` got
        # for the last of them. Other nodes compare their own failures with it.
        self.excluding_failure = ""
        # `why_excluded` holds this lock during its checks, so `worker_failed` may wait for them.
        self._lock = threading.Lock()
        self._must_check = command != OFF
        # Only one thread at a time makes the quick checks in the background.
        self._background_lock = threading.Lock()
        # True while a background thread has been started, but has not begun the quick checks yet.
        # Its checks will cover any further failure too, so no second thread is started meanwhile.
        self._is_background_check_pending = False
        # The clock and GPU faults that the first quick checks have found. They are only logged.
        # This is None until those checks have run.
        self._tolerated: set[Finding] | None = None
        self._exclusion_reason = ""

    def worker_failed(self, why: str, name: str = "", *, counts: bool = True) -> None:
        """Have the next `why_excluded` check this node again, unless the checks are off.

        With `counts`, the failure also counts towards `failures_max`. Pass False if another node
        may have caused it, or if it has followed its rank here from an excluded machine. `name`
        identifies the exception or the hang across machines (followed_failures.py), or is "".
        """
        with self._lock:
            if counts:
                self._failure_times.append(time.monotonic())
                self._last_failure = why
                self._name_of_last_failure = name
            self._must_check = self._command != OFF

    def why_excluded(self) -> str:
        """Return why this node must not join, or "" if it may. A refusal is final."""
        with self._lock:
            if self._must_check and not self._exclusion_reason:
                self._must_check = False
                self._exclusion_reason = self._check()
            if not self._exclusion_reason and self._has_failed_too_often():
                self._exclusion_reason = (
                    f"{self._failures_max} failures within an hour, the last: {self._last_failure}"
                )
                self.excluding_failure = self._name_of_last_failure
            return self._exclusion_reason

    def _check(self) -> str:
        """Run the quick checks (now or on a thread) and the user's command. Return any fault."""
        is_first = self._tolerated is None
        if is_first and not self._is_alone:
            if fault := self._find_persistent_faults():
                return fault
        elif not self._is_background_check_pending:
            self._is_background_check_pending = True
            start_daemon("everstep-health", self._check_in_background)
        try:
            return _run_command(self._command, self._environment) if self._command else ""
        except OSError as error:
            # A node that cannot create a file or start a process could not start its workers.
            return f"health check: cannot be run: {error.strerror}"

    def _has_failed_too_often(self) -> bool:
        if self._failures_max == 0 or len(self._failure_times) < self._failures_max:
            return False
        oldest_failure_at = self._failure_times[0]
        return time.monotonic() - oldest_failure_at < HOUR_S

    def _check_in_background(self) -> None:
        with self._background_lock:
            time.sleep(self._pause_s)
            self._is_background_check_pending = False
            if fault := self._find_persistent_faults():
                self._on_fault(fault)

    def _find_persistent_faults(self) -> str:
        """Describe the faults that the quick checks find twice, with a pause in between."""
        faulty = {finding.what for finding in self._find_faults()}
        if not faulty:
            return ""
        time.sleep(self._pause_s)
        # Findings are matched by `what` alone. Their `detail` may differ between the two checks, as
        # when a GPU's count of errors rises.
        persistent = [
            f"{finding.what}: {finding.detail}"
            for finding in self._find_faults()
            if finding.what in faulty
        ]
        return f"health check: {'; '.join(sorted(persistent))}" if persistent else ""

    def _find_faults(self) -> set[Finding]:
        """Make the quick checks once, and return the faults that count against this node."""
        fatal = {finding for finding in self._run_quick_checks() if finding.is_fatal}
        if self._tolerated is None:
            self._tolerated = {
                finding for finding in fatal if finding.subject in (Subject.CLOCK, Subject.ONE_GPU)
            }
            for finding in self._tolerated:
                log.warning("%s: %s; %s", finding.what, finding.detail, finding.remedy)
        # A finding includes its text. So if a tolerated GPU's count of errors rises, the finding no
        # longer equals the tolerated one, and counts.
        counted = fatal - self._tolerated
        # A clock's fault never counts, even if it appears or changes after the first check.
        return {finding for finding in counted if finding.subject is not Subject.CLOCK}


def _run_command(command: str, environment: Mapping[str, str] | None) -> str:
    """Run the user's command. Return what is wrong, or "" if it exits with 0."""
    with tempfile.TemporaryFile() as output:
        check = subprocess.Popen(
            command,
            shell=True,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=environment,
            start_new_session=True,
        )
        try:
            outcome = f"exit code {check.wait(COMMAND_TIMEOUT_S)}"
        except subprocess.TimeoutExpired:
            outcome = f"timed out after {COMMAND_TIMEOUT_S:g} s"
        # This ends the command if it still runs, and whatever it has left behind.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(check.pid, signal.SIGKILL)
        if check.wait() == 0:
            return ""
        size = output.seek(0, os.SEEK_END)
        output.seek(max(0, size - LOGGED_BYTES))
        written = output.read()
        if written:
            log.warning(
                "health check: %s; its output:\n%s",
                outcome,
                written.decode(errors="replace").rstrip(),
            )
        output_end = " ".join(written[-QUOTED_BYTES:].decode(errors="replace").split())
        return (
            f"health check: {outcome}: {output_end}" if output_end else f"health check: {outcome}"
        )
