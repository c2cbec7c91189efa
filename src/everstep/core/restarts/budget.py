"""Delays the restarts of a node's groups, and enforces the user's limits on their number.

Those are `--max-restarts N` and `--ft-max-no-progress-cycles N`. With `--max-restarts auto` and no
such limit, the budget grants every restart: the lighthouse decides when the whole job ends
(core/lighthouse/no_progress.py).
"""

import dataclasses

import msgspec

from everstep.core.restarts.frontier import NOWHERE, Frontier, Position
from everstep.core.restarts.restart_events import CODE_DO_NOT_RESTART, CODE_FAILED

# An attempt that has committed this many steps refills the budget, and ends a series of pauses.
STEPS_OF_PROGRESS = 10
# While the other groups train, the pauses grow up to this. The node may be broken.
AUTOMATIC_PAUSE_MAX_S = 1800.0
# This many failures in a row are followed by a restart at once. Later ones get a pause.
FAILURES_WITHOUT_PAUSE = 1
# A pause doubles at most this often, so that the power cannot overflow.
DOUBLINGS_MAX = 30


@dataclasses.dataclass(frozen=True, kw_only=True)
class BudgetPolicy:
    """The settings of a budget."""

    # With 0, and without `is_automatic`, the budget grants no restart, even after progress.
    max_restarts: int = 0
    # The user has passed `--max-restarts auto` instead of a number.
    is_automatic: bool = False
    # The first pause before a restart, and the longest. With `is_automatic`, the longest is
    # AUTOMATIC_PAUSE_MAX_S instead while other groups train.
    pause_s: float = 1.0
    pause_max_s: float = 60.0
    # An attempt that fails within this time has failed quickly.
    quick_s: float = 10.0
    # An attempt that runs for this long refills the budget, whatever its steps.
    progress_s: float = 3600.0
    # `--ft-max-no-progress-cycles`, which replaces the no-progress check if it is given. A group is
    # no longer restarted after so many attempts in a row without progress. 0 sets no limit.
    no_progress_cycles: int | None = None
    # The lighthouse ends a job that has been stalled for this long. None sets no limit.
    no_progress_s: float | None = 1800.0

    @property
    def allows_restarts(self) -> bool:
        return self.is_automatic or self.max_restarts > 0


class AttemptProgress(msgspec.Struct, frozen=True, kw_only=True):
    """How far a failed attempt of a group has come."""

    ran_s: float = 0.0
    # The steps that it has committed, or None for a script that has no es.Manager.
    steps: int | None = 0
    # Where its last step was, such as (loop, epoch, step). NOWHERE is less than any other.
    position: Position = NOWHERE
    # It has raised an exception that nothing outside of the script seems to have caused.
    has_own_error: bool = False
    # A script without an es.Manager has made steps, and no recent attempt has failed after the same
    # number. Such a script resumes by itself, so only a number that recurs shows that it is stuck.
    has_new_count: bool = False
    # That number of steps is also the highest of the recent attempts. failed_attempt.py reads this.
    has_highest_count: bool = False
    # It has failed at the same place as the last one, so its time has only repeated earlier steps.
    is_stuck: bool = False

    def has_run_long(self, policy: BudgetPolicy) -> bool:
        return self.ran_s >= policy.progress_s and not self.is_stuck


class Exhausted(msgspec.Struct, frozen=True):
    """The answer of a budget that grants no further restart."""

    why: str
    # The node's exit code. It lets a scheduler try again unless that would fail in the same way.
    code: int


@dataclasses.dataclass
class _Failures:
    """What a budget remembers of the failed attempts of one group."""

    # With `--max-restarts auto`, the pause grows with this number of failures. It starts over after
    # an attempt that has made STEPS_OF_PROGRESS steps, or has run for `progress_s`.
    in_series: int = 0
    # The fields below serve `--ft-max-no-progress-cycles`. `frontier` remembers how far the
    # attempts have come, and calls each a pass. An attempt makes progress if it gets further than
    # all earlier ones. A script that resumes by itself may count from 0 again, so it is also enough
    # to get further than all attempts that followed the furthest one.
    frontier: Frontier = dataclasses.field(default_factory=Frontier)
    without_progress: int = 0
    latest: AttemptProgress = dataclasses.field(default_factory=AttemptProgress)


class RestartBudget:
    """The restarts of one node. With `--max-restarts N`, all its groups share those N."""

    def __init__(self, policy: BudgetPolicy) -> None:
        self._policy = policy
        # How often each group has been restarted in all. The nodes of a group agree on this count.
        self._restarts: dict[str, int] = {}
        # How many of each group's restarts no longer count, because progress was made after them.
        self._forgiven_restarts: dict[str, int] = {}
        self._failures: dict[str, _Failures] = {}
        # This many attempts in a row, of any group, have failed quickly.
        self._quick_failures = 0
        self._do_others_train = False
        self._refunds = 0

    def adopt_count(self, group: str, restarts: int) -> None:
        """Adopt the count of restarts that the nodes of a new rendezvous round have agreed on."""
        self._restarts[group] = max(restarts, self.restarts(group))

    def restarts(self, group: str) -> int:
        return self._restarts.get(group, 0)

    @property
    def used(self) -> int:
        """How many restarts all groups together have had since the most recent progress."""
        return sum(
            count - self._forgiven_restarts.get(group, 0) for group, count in self._restarts.items()
        )

    def ask(self, group: str, attempt: AttemptProgress) -> float | Exhausted:
        """Ask for a restart of a failed group. Return the seconds to pause first, or a refusal."""
        policy = self._policy
        if not policy.allows_restarts:
            return Exhausted("no restarts (--max-restarts auto enables them)", CODE_FAILED)
        failures = self._failures.setdefault(group, _Failures())
        if refusal := self._count_cycle(failures, attempt):
            return refusal
        has_run_well = attempt.has_run_long(policy) or (attempt.steps or 0) >= STEPS_OF_PROGRESS
        if policy.is_automatic:
            failures.in_series = 1 if has_run_well else failures.in_series + 1
            self._restarts[group] = self.restarts(group) + 1
            longest_s = AUTOMATIC_PAUSE_MAX_S if self._do_others_train else policy.pause_max_s
            return _pause(failures.in_series, policy.pause_s, longest_s)
        if has_run_well:
            self._refill()
        if self.used >= policy.max_restarts:
            why = f"{self.used} of {policy.max_restarts} restarts are used up"
            return Exhausted(why, CODE_DO_NOT_RESTART)
        self._quick_failures = self._quick_failures + 1 if attempt.ran_s < policy.quick_s else 0
        self._restarts[group] = self.restarts(group) + 1
        return _pause(self._quick_failures, policy.pause_s, policy.pause_max_s)

    def note_incident(self, group: str | None, *, do_others_train: bool) -> None:
        """Note whether other groups train on after a failure that `ask` has counted already."""
        self._do_others_train = do_others_train
        if not do_others_train or not self._policy.is_automatic:
            return
        # The job makes progress while the others train. So an attempt without a step of its own
        # resets the count for `--ft-max-no-progress-cycles`. None means all groups, since release
        # 0.4 names none.
        for name, failures in self._failures.items():
            if group in (None, name) and not failures.latest.steps:
                failures.without_progress = 0

    def forgive(self, group: str) -> None:
        """Reset the whole budget, since an operator has restarted this group."""
        self._refill()
        # After a rollback, the job may take days to come as far again.
        self._failures.pop(group, None)

    def refund(self, group: str, total: int) -> bool:
        """Give restarts back for skipped data, up to this `total`. Return whether any were due."""
        due = total - self._refunds
        if due <= 0:
            return False
        self._refunds = total
        forgiven = self._forgiven_restarts.get(group, 0) + due
        self._forgiven_restarts[group] = min(forgiven, self.restarts(group))
        self._quick_failures = 0
        self._failures.pop(group, None)
        return True

    def describe(self, group: str) -> str:
        """Describe the most recent restart for the log, such as "restart 2 of 10"."""
        in_all = self.restarts(group)
        if self._policy.is_automatic:
            return f"restart {in_all}"
        text = f"restart {self.used} of {self._policy.max_restarts}"
        if in_all == self.used:
            return text
        # A job without replica groups has a single group, whose name is "".
        return f"{text} (this group has had {in_all})" if group else f"{text} ({in_all} in all)"

    def _refill(self) -> None:
        self._forgiven_restarts = dict(self._restarts)
        self._quick_failures = 0

    def _count_cycle(self, failures: _Failures, attempt: AttemptProgress) -> Exhausted | None:
        """Count the attempt for `--ft-max-no-progress-cycles`, and refuse if that is reached."""
        policy = self._policy
        if not policy.no_progress_cycles:
            return None
        failures.latest = attempt
        frontier = failures.frontier
        frontier.begin_pass()
        if attempt.steps is None:
            # The script has no Manager. With `--max-restarts N`, only N limits it, as in torchrun.
            has_run_long = attempt.has_run_long(policy)
            is_progress = not policy.is_automatic or has_run_long or attempt.has_new_count
        else:
            is_progress = frontier.advances_to(attempt.position)
        if is_progress:
            failures.without_progress = 0
        elif policy.is_automatic or frontier.furthest > NOWHERE or attempt.has_own_error:
            # With `--max-restarts N`, only the script's own errors count before the first step.
            failures.without_progress += 1
        if failures.without_progress < policy.no_progress_cycles:
            return None
        how = "before their first step"
        if attempt.steps:
            how = f"without passing step {frontier.furthest[-1]}"
        why = f"{failures.without_progress} attempts in a row ended {how}"
        return Exhausted(why, CODE_DO_NOT_RESTART)


def _pause(failures: int, first_s: float, longest_s: float) -> float:
    """Return the pause after this many failures in a row: 0, then `first_s`, then doubling."""
    if failures <= FAILURES_WITHOUT_PAUSE:
        return 0.0
    doublings = min(failures - FAILURES_WITHOUT_PAUSE - 1, DOUBLINGS_MAX)
    return min(longest_s, first_s * 2.0**doublings)
