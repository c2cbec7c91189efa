"""Decides whether a failed group is restarted, and after which pause.

The rule is that a failure is retried until the job has made no progress for a while. *Progress*
means that the group has got further in the script's loop than before, or that the other groups have
trained on. A start without progress is *futile*.

Where somebody is probably watching, a few futile starts are enough. That is so before the job's
first step, and for an exception after its last one that does not look like an outage.

A number in `--max-restarts` or `--ft-max-no-progress-cycles` sets a limit of its own. A mistake in
the script ends the job sooner (core/lighthouse/failures/mistakes.py).
"""

import dataclasses

import msgspec

from everstep.core.restarts.restart_events import (
    CODE_DO_NOT_RESTART,
    CODE_FAILED,
    Fault,
    JobNews,
)

# A start that has committed this many steps refills the budget, and ends a series of pauses.
STEPS_OF_PROGRESS = 10
# While the other groups train, the pauses grow up to this. The node may be broken.
AUTOMATIC_PAUSE_MAX_S = 1800.0
# This many failures in a row are followed by a restart at once. Later ones get a pause.
FAILURES_WITHOUT_PAUSE = 1
# A pause doubles at most this often, so that the power cannot overflow.
DOUBLINGS_MAX = 30

# A place in the training: the script's range loop, the epoch within that, and the job's step. The
# step alone would not do, since a converted script that resumes does not know its earlier steps.
Position = tuple[int, int, int]
NOWHERE: Position = (0, 0, 0)


@dataclasses.dataclass(frozen=True, kw_only=True)
class BudgetPolicy:
    """The settings of a budget."""

    # With 0 the workers never start again, even if they have made progress.
    max_restarts: int = 0
    # The user has passed `--max-restarts auto` instead of a number.
    is_automatic: bool = False
    # The first pause before a restart, and the longest one while the job stands still.
    pause_s: float = 1.0
    pause_max_s: float = 60.0
    # A start that fails within this time has failed quickly.
    quick_s: float = 10.0
    # A start that runs for this long refills the budget, whatever its steps.
    progress_s: float = 3600.0
    # No group is given up before this many futile starts in a row. 0 gives none up.
    no_progress_max: int = 0
    # The user has chosen that number, so it holds however short those starts were.
    is_no_progress_max_given: bool = False
    # A group is given up when the job has made no progress for this long. None sets no limit.
    no_progress_s: float | None = 1800.0

    @property
    def allows_restarts(self) -> bool:
        return self.is_automatic or self.max_restarts > 0


class FailedStart(msgspec.Struct, frozen=True, kw_only=True):
    """How far a start of a group has come, and what has ended it."""

    ran_s: float = 0.0
    # The steps that it has committed, or None for a script that has no es.Manager.
    steps: int | None = 0
    position: Position = NOWHERE
    # The script has no es.Manager, and has stepped an optimizer.
    has_stepped_alone: bool = False
    is_after_training: bool = False
    # These are as in WorkerGone.
    raised: str = ""
    fault: Fault = Fault.PASSING
    has_raised: bool = False


class Exhausted(msgspec.Struct, frozen=True):
    """The answer of a budget that grants no further restart."""

    why: str
    # The node's exit code. It lets a scheduler try again unless that would fail in the same way.
    code: int


@dataclasses.dataclass
class _Failures:
    """What a budget remembers of the failed starts of one group."""

    # The furthest place that any start of the group has reached.
    furthest: Position = NOWHERE
    # The furthest place of the starts after that one, which may have gone back to a checkpoint.
    furthest_since: Position = NOWHERE
    # The number of futile starts in a row, and the time of the first failure since any progress.
    futile_starts: int = 0
    stalled_since: float | None = None
    # The pause grows with this. A start with STEPS_OF_PROGRESS begins a new series.
    in_series: int = 0
    latest: FailedStart = dataclasses.field(default_factory=FailedStart)

    def gets_further(self, position: Position) -> bool:
        """Note the place that a start has reached, and return whether that is progress."""
        if position > self.furthest:
            self.furthest = position
            self.furthest_since = NOWHERE
            return True
        is_further = position > self.furthest_since > NOWHERE
        self.furthest_since = max(position, self.furthest_since)
        return is_further


class RestartBudget:
    """The restarts of one node. With `--max-restarts N`, all its groups share those N."""

    def __init__(self, policy: BudgetPolicy) -> None:
        self._policy = policy
        # How often each group has been restarted in all. The nodes of a group agree on this count.
        self._restarts: dict[str, int] = {}
        # How many of each group's restarts no longer count, because progress was made after them.
        self._forgiven_restarts: dict[str, int] = {}
        self._failures: dict[str, _Failures] = {}
        # This many starts in a row, of any group, have failed quickly.
        self._quick_failures = 0
        self.has_job_trained = False
        self._do_others_train = False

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

    def ask(self, group: str, start: FailedStart, now: float) -> float | Exhausted:
        """Ask for a restart of a failed group. Return the seconds to pause first, or a refusal."""
        policy = self._policy
        if not policy.allows_restarts:
            return Exhausted("no restarts (--max-restarts auto brings it back)", CODE_FAILED)
        failures = self._failures.setdefault(group, _Failures())
        self.has_job_trained |= bool(start.steps) or start.has_stepped_alone
        self._count(failures, start, now)
        if refusal := self._refusal(failures, now):
            return refusal
        has_run_well = start.ran_s >= policy.progress_s or (start.steps or 0) >= STEPS_OF_PROGRESS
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
        self._quick_failures = self._quick_failures + 1 if start.ran_s < policy.quick_s else 0
        self._restarts[group] = self.restarts(group) + 1
        return _pause(self._quick_failures, policy.pause_s, policy.pause_max_s)

    def note_news(self, news: JobNews) -> None:
        """Note how the job stands after a failure, which `ask` has counted already."""
        self.has_job_trained |= news.has_job_trained or news.others_train
        self._do_others_train = news.others_train
        failures = self._failures.get(news.group)
        if failures is None:
            return
        if news.has_job_advanced:
            failures.stalled_since = None
        if self._policy.is_no_progress_max_given:
            is_excused = self._policy.is_automatic and news.others_train
            is_excused = is_excused and not failures.latest.steps
        else:
            is_excused = news.has_job_advanced
        if is_excused:
            failures.futile_starts = 0

    def forgive(self, group: str) -> None:
        """Reset the whole budget, since an operator has restarted this group."""
        self._refill()
        # After a rollback, the job may take days to come as far again.
        self._failures.pop(group, None)

    def describe(self, group: str) -> str:
        """Describe the most recent restart for the log, such as "restart 2 of 10"."""
        in_all = self.restarts(group)
        if self._policy.is_automatic:
            return f"restart {in_all}"
        text = f"restart {self.used} of {self._policy.max_restarts}"
        if in_all == self.used:
            return text
        return f"{text} (this group has had {in_all})" if group else f"{text} ({in_all} in all)"

    def _refill(self) -> None:
        self._forgiven_restarts = dict(self._restarts)
        self._quick_failures = 0

    def _count(self, failures: _Failures, start: FailedStart, now: float) -> None:
        """Note whether this start was futile."""
        policy = self._policy
        earlier, failures.latest = failures.latest, start
        if start.steps is None:
            # Nothing is known of this script's loop. A number of restarts means what torchrun's does.
            is_progress = not policy.is_automatic or start.ran_s >= policy.progress_s
        else:
            is_progress = start.steps > 0 and failures.gets_further(start.position)
        if is_progress or failures.stalled_since is None:
            failures.stalled_since = now
        if is_progress:
            failures.futile_starts = int(start.is_after_training)
        elif policy.is_automatic or self.has_job_trained:
            failures.futile_starts += 1
        elif start.raised:
            # The user's number of restarts is cut short only for the same exception again and again.
            is_repeated = start.raised == earlier.raised
            failures.futile_starts = failures.futile_starts + 1 if is_repeated else 1

    def _refusal(self, failures: _Failures, now: float) -> Exhausted | None:
        policy = self._policy
        start = failures.latest
        if not 0 < policy.no_progress_max <= failures.futile_starts:
            return None
        attempts = f"{failures.futile_starts} attempts in a row"
        is_outage = start.has_raised and start.fault is Fault.PASSING
        if not self.has_job_trained:
            how = "ended" if policy.is_automatic else "raised this"
            code = CODE_FAILED if is_outage else CODE_DO_NOT_RESTART
            return Exhausted(f"{attempts} {how} before the first step", code)
        if start.is_after_training and start.fault is not Fault.PASSING:
            return Exhausted(f"{attempts} failed after the training", CODE_DO_NOT_RESTART)
        if policy.is_no_progress_max_given:
            how = f"without passing step {failures.furthest[-1]}"
            how = how if start.steps else "before their first step"
            return Exhausted(f"{attempts} ended {how}", CODE_DO_NOT_RESTART)
        assert failures.stalled_since is not None
        stalled_s = now - failures.stalled_since
        if policy.no_progress_s is None or stalled_s < policy.no_progress_s:
            return None
        why = f"the job has made no progress in {stalled_s:.0f} s (--no-progress-timeout)"
        return Exhausted(f"{why}, and {attempts} have failed", CODE_FAILED)


def _pause(failures: int, first_s: float, longest_s: float) -> float:
    """Return the pause after this many failures in a row: 0, then `first_s`, then doubling."""
    if failures <= FAILURES_WITHOUT_PAUSE:
        return 0.0
    doublings = min(failures - FAILURES_WITHOUT_PAUSE - 1, DOUBLINGS_MAX)
    return min(longest_s, first_s * 2.0**doublings)
