"""Ends a training whose weights are broken (checks/health.py), before the script uses them.

A save that finds broken weights is not committed. If they are still broken a few steps later, or at
the end of the loop, all ranks raise. Unless the script catches that, the job goes back to its last
checkpoint, which cures a hardware fault. If the weights break again before the job has got any
further, it ends with code 93.

Many scripts test their loss, and fail by themselves first. The same rule applies then.

With `max_skips`, the job that has gone back checks each step, so that the agents can skip the one
that makes the weights NaN. The loop raises `es.Diverged` only once that has failed.
"""

import atexit
import contextlib
import itertools
import os
import traceback
import weakref
from collections.abc import Collection
from typing import NoReturn

from everstep.core.memory.choice import Choice
from everstep.core.memory.history import FailureKind, kind_of_exception
from everstep.core.memory.messages import ConfigErrorRaised, WeightsBroken
from everstep.core.memory.parts import CheckpointId
from everstep.core.memory.skips import Activity
from everstep.core.status.conditions import ConditionKind
from everstep.errors import ConfigError, Diverged, ReplicasDiffer
from everstep.exit_codes import ExitCode
from everstep.memory.checks.health import Defect, Finding, HealthCheck, WeightReport
from everstep.memory.nodes.agent_client import AgentClient
from everstep.memory.saving.saver import Saver
from everstep.memory.skipping.skips import Skips
from everstep.monitor.error_file import exit_at_once, is_failure
from everstep.monitor.script_end import SCRIPT_END

_FIND_NAN = (
    "Look for a bad sample, which max_skips=N would skip, or a learning rate that is too high "
    "(`everstep help diverged`). If such values are intended, pass check_weights=False"
)
_WITH_ANY_DATA = (
    "step {:,} makes the weights NaN or infinite with other data too, so nothing is skipped"
)
_AFTER_SKIPPING = (
    "Lower the learning rate, or go back further with `everstep rollback STEP --skip-steps N` "
    "(`everstep help bad-data`)"
)
_KEEP_EQUAL = (
    "Every rank must load the same weights, call the DDP wrapper and not its module, and make the "
    'same optimizer steps. If the ranks are meant to differ, as in local SGD, pass check_weights="finite"'
)

# This numbers the trainings of this process from 0.
_trainings = itertools.count()


class NotFinite(SystemExit):
    """Ends an attempt whose NaN a skip may cure. A script's `except Exception` must not catch it."""

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.code = ExitCode.USER_CODE


class BrokenWeights:
    """Makes the joint checks of one training, and raises their findings. Use it on the training thread."""

    # This training has begun most recently, and its weights have not been checked at its end.
    unchecked: weakref.ref[BrokenWeights] | None = None

    def __init__(
        self, agent: AgentClient, choice: Choice, health: HealthCheck, saver: Saver, skips: Skips
    ) -> None:
        self._skips = skips
        self._agent = agent
        self._choice = choice
        self._health = health
        self._saver = saver
        self._number = 0
        self._step = 0
        # The training has started or resumed, and its loop has neither raised nor been closed.
        self._is_loop_open = False

    def note_start(self, finite_names: int | None, infinite: Collection[str]) -> None:
        if self._health.note_start(finite_names, infinite):
            self._agent.clear_condition(ConditionKind.DIVERGED)
        self._is_loop_open = True
        self._number = next(_trainings)
        BrokenWeights.unchecked = weakref.ref(self)

    def note_loop_closed(self) -> None:
        self._is_loop_open = False

    def check_if_due(self, step: int) -> None:
        """Call this between two steps. It raises if an earlier save's finding still holds."""
        self._step = step
        if self._saver.schedule.take_check(step) and (finding := self._saver.check(step)):
            raise self._error(finding)

    def check_repeated_step(self, step: int) -> None:
        """Call this after each optimizer step. The script's own test of its loss may be a step late."""
        if self._skips.checks_weights and (tensor := self._health.find_non_finite()):
            self._stop()
            self._skips.show(Activity.NOT_FINITE)
            raise NotFinite(str(Finding(Defect.NOT_FINITE, tensor, step)))

    def check_before_own_save(self) -> None:
        """Call this before a trainer saves. After a skip, no step may come that replaces that file."""
        if self._skips.may_cure_nan(self._step + 1) and (finding := self._own_finding()):
            raise self._error(finding)

    def raise_if_diverged(self) -> None:
        """Raise on all ranks if the previous attempt has shown that no skip cures the NaN."""
        known = self._skips.known
        if known.has_diverged:
            self._stop()
            text = _WITH_ANY_DATA.format(known.innocent_step)
            self._agent.open_condition(ConditionKind.DIVERGED, f"the job has diverged: {text}")
            found_at = CheckpointId(self._choice.generation, known.innocent_step)
            self._agent.tell(WeightsBroken(found_at, has_recurred=True))
            raise Diverged(f"{text}. {_AFTER_SKIPPING}")

    def check_at_end(self, step: int) -> None:
        """Call this after the loop's last iteration. It raises if the weights are broken."""
        if finding := self._final_finding(step):
            raise self._error(finding)

    def check_after_break(self, step: int) -> None:
        """Call this where the script leaves its loop. A `break` cannot raise, so this may exit."""
        if finding := self._final_finding(step):
            self._exit(finding)

    def check_at_exit(self) -> None:
        """Check a loop that the script has left unseen, as by an exception that it has caught."""
        # A sweep may have given up its last trial with an exception of its own.
        may_be_trial = self._number > 0 and not self._is_loop_open
        if not may_be_trial and (finding := self._own_finding()):
            self._exit(finding)

    def check_after_failure(self) -> None:
        """If the script fails with broken weights, tell the agent that they are the cause."""
        # The error may have left the GPU unusable, and must not be replaced by another.
        with contextlib.suppress(RuntimeError, OSError):
            if finding := self._own_finding():
                self._agent.warn(
                    f"the script has failed with broken weights: {self._error(finding)}"
                )

    def _own_finding(self) -> Finding | None:
        """Check this rank alone. The script has left its loop in the step after the last complete one."""
        if self._saver.has_stopped:
            return None
        non_finite = self._health.find_non_finite()
        return WeightReport(step=self._step + 1, non_finite=non_finite).own_finding()

    def _final_finding(self, step: int) -> Finding | None:
        if not self._is_loop_open:
            return None
        BrokenWeights.unchecked = None
        return self._saver.check(step, is_at_end=True)

    def _stop(self) -> None:
        self._is_loop_open = False
        BrokenWeights.unchecked = None
        self._saver.stop()

    def _error(self, finding: Finding) -> ConfigError | Diverged | ReplicasDiffer | NotFinite:
        """Stop saving, tell the agent, and return what to raise."""
        self._stop()
        found_at = CheckpointId(self._choice.generation, finding.step)
        if finding.defect is Defect.NOT_FINITE and self._skips.may_cure_nan(finding.step):
            self._agent.tell(WeightsBroken(found_at, has_recurred=False, is_not_finite=True))
            return NotFinite(f"{finding}. The job goes back, and checks each step")
        if finding.defect is Defect.SCRIPT_DIFFERS:
            self._agent.tell(ConfigErrorRaised())
            return ConfigError(f"{finding}. {_KEEP_EQUAL}")
        good_step = self._saver.committed.step
        has_recurred = self._choice.history.has_broken_since(good_step)
        if has_recurred:
            start = f"step {good_step:,}" if good_step else "its start"
            text = f"{finding}, again after the job has gone back to {start}"
        elif good_step:
            text = f"{finding}. The last good checkpoint has step {good_step:,}"
        else:
            text = f"{finding}. No checkpoint was saved before that"
        error: Diverged | ReplicasDiffer
        if finding.defect is Defect.NOT_FINITE:
            self._agent.open_condition(ConditionKind.DIVERGED, f"the job has diverged: {text}")
            error = Diverged(f"{text}. {_FIND_NAN}")
        else:
            error = ReplicasDiffer(f"{text}. {_KEEP_EQUAL}")
        self._agent.tell(WeightsBroken(found_at, has_recurred))
        if not has_recurred:
            error.code = ExitCode.USER_CODE
        return error

    def _exit(self, finding: Finding) -> NoReturn:
        error = self._error(finding)
        self._agent.warn(
            f"the workers exit, since their loop has ended with broken weights: {finding}"
        )
        code = error.exit_code if isinstance(error, ConfigError) else error.code
        assert isinstance(code, int)
        exit_at_once(error, code)


def check_after_failure(error: BaseException | None) -> None:
    """Call this with the exception that ends the script, while its objects still exist."""
    training = _unchecked()
    if training is None or not isinstance(error, Exception | SystemExit) or not is_failure(error):
        return
    # A failed collective or a broken GPU leaves arbitrary values, and may block a read of them.
    if kind_of_exception("".join(traceback.format_exception(error))) is FailureKind.RAISED:
        training.check_after_failure()


@atexit.register
def _check_at_exit() -> None:
    training = _unchecked()
    if training is not None and not (SCRIPT_END.error and is_failure(SCRIPT_END.error)):
        training.check_at_exit()


def _unchecked() -> BrokenWeights | None:
    return None if BrokenWeights.unchecked is None else BrokenWeights.unchecked()


SCRIPT_END.listeners.append(check_after_failure)
# A forked child must not use its parent's GPU, or speak for its parent.
os.register_at_fork(after_in_child=lambda: setattr(BrokenWeights, "unchecked", None))
