"""Decides how often the workers of a node are restarted, and after which pause: `--max-restarts`.

RestartBudget is for `--max-restarts N`, and AutomaticBudget is for `--max-restarts auto`.

Both budgets ask two separate questions about a failed start:

- Did it make *progress*? It did if it ran for long (`progress_s`), or if one of its processes
  committed STEPS_OF_PROGRESS steps through Everstep.
- Was it *futile*? Roughly, it was if it got no further than before. Each budget has its own rule.

A start can be both. Suppose that each start resumes at step 100, and fails on a bad batch at step
150. Each makes progress with its 50 steps, but all except the first are futile.

Despite its name, the setting `no_progress_max` is about the second question: it limits the futile
starts. It is named after the option `--ft-max-no-progress-cycles`.
"""

import dataclasses

import msgspec

# A process that has committed this many steps has made progress.
STEPS_OF_PROGRESS = 10
AUTOMATIC_PAUSE_MAX_S = 1800.0
# This many failures in a row are followed by a restart at once. Later ones get a pause.
FAILURES_WITHOUT_PAUSE = 1
# A pause doubles at most this often, so that the power cannot overflow.
DOUBLINGS_MAX = 30


@dataclasses.dataclass(frozen=True, kw_only=True)
class BudgetPolicy:
    """The settings of a budget. RestartBudget and AutomaticBudget explain how they act."""

    # With 0 the workers never start again, even if they have made progress.
    max_restarts: int = 0
    # The user has passed `--max-restarts auto` instead of a number.
    is_automatic: bool = False
    # The first and the longest pause before a restart.
    pause_s: float = 1.0
    pause_max_s: float = 60.0
    # A start that fails within this time has failed quickly.
    quick_s: float = 10.0
    # A start that runs for this long has made progress, whatever its steps.
    progress_s: float = 3600.0
    # A group is given up after this many futile starts in a row. 0 sets no limit.
    no_progress_max: int = 0
    # The user has chosen that number, so a suspected mistake does not end the job sooner.
    is_no_progress_max_given: bool = False

    @property
    def allows_restarts(self) -> bool:
        return self.is_automatic or self.max_restarts > 0

    def gives_up_after(self, futile_starts: int) -> bool:
        return 0 < self.no_progress_max <= futile_starts


class Exhausted(msgspec.Struct, frozen=True):
    """The answer of a budget that grants no further restart."""

    why: str
    # This is False only with `--max-restarts 0`. The node's exit code depends on it.
    were_restarts_allowed: bool


class RestartBudget:
    """A fixed number of restarts, which all groups of a node share.

    A group is given up when it reaches either of two limits.

    `max_restarts` limits the number of restarts. A start that makes progress resets that count for
    all groups of the node.

    `no_progress_max` limits a group's futile starts in a row. Here a start is futile if it fails
    without passing the furthest step of the group's earlier starts. Until the group has made its
    first step, only the starts in a row that raise the same exception are futile.

    The first restart is immediate. If several starts in a row fail within `quick_s`, restarts back
    off exponentially, however large the budget is: a broken node must not spin.
    """

    def __init__(self, policy: BudgetPolicy) -> None:
        self._policy = policy
        # How often each group has been restarted in all. The nodes of a group agree on this count.
        self._restarts: dict[str, int] = {}
        # How many of each group's restarts no longer count, because progress was made after them.
        self._forgiven_restarts: dict[str, int] = {}
        self._furthest_step: dict[str, int] = {}
        # For each group, the number of futile starts in a row.
        self._futile_starts: dict[str, int] = {}
        # For each group that has made no step yet, the exception that ended its latest start.
        self._last_exception: dict[str, str] = {}
        # For each group, the number of starts in a row that have made no step.
        self._stepless_starts: dict[str, int] = {}
        # This many starts in a row, of any group, have failed quickly.
        self._quick_failures = 0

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

    def ask(
        self, group: str, ran_s: float, steps: int, reached: int = 0, raised: str = ""
    ) -> float | Exhausted:
        """Ask for a restart of a failed group. Return the seconds to pause first, or a refusal.

        The failed start ran for `ran_s`, and committed `steps` steps. `reached` is the number of
        its last step, or 0 if that is unknown. `raised` is the exception that ended it, or "" if
        the cause was a signal, the network or a peer.
        """
        policy = self._policy
        # Check the limit on futile starts in a row.
        given_up = self._check_progress(group, reached, raised)
        if given_up is not None:
            return given_up
        # Check the limit `max_restarts`, whose count is reset if this start has made progress.
        if ran_s >= policy.progress_s or steps >= STEPS_OF_PROGRESS:
            self._forgiven_restarts = dict(self._restarts)
            self._quick_failures = 0
        if policy.max_restarts <= 0:
            return Exhausted(
                "no restarts (--max-restarts auto brings it back)", were_restarts_allowed=False
            )
        if self.used >= policy.max_restarts:
            why = f"{self.used} of {policy.max_restarts} restarts are used up"
            return Exhausted(why, were_restarts_allowed=True)
        if ran_s < policy.quick_s:
            self._quick_failures += 1
        else:
            self._quick_failures = 0
        self._restarts[group] = self.restarts(group) + 1
        return _pause(self._quick_failures, policy.pause_s, policy.pause_max_s)

    def forgive(self, group: str) -> None:
        """Reset the whole budget, since an operator has restarted this group."""
        self._forgiven_restarts = dict(self._restarts)
        self._quick_failures = 0
        self._futile_starts.pop(group, None)
        # After a rollback, the job may take days to come as far again.
        self._furthest_step.pop(group, None)

    def job_goes_on(self) -> None:
        """Note that other groups have trained on after a failure. A fixed budget ignores this."""

    def describe(self, group: str) -> str:
        """Describe the most recent restart for the log, such as "restart 2 of 10"."""
        text = f"restart {self.used} of {self._policy.max_restarts}"
        in_all = self.restarts(group)
        if in_all == self.used:
            return text
        return f"{text} (this group has had {in_all})" if group else f"{text} ({in_all} in all)"

    def _count_stepless(self, group: str, reached: int) -> int:
        """Note a failed start, and return how many in a row have made no step.

        Such starts may have joined the job far beyond the group's furthest step, so the reason for
        giving the group up must not name that step.
        """
        self._stepless_starts[group] = 0 if reached else self._stepless_starts.get(group, 0) + 1
        return self._stepless_starts[group]

    def _check_progress(self, group: str, reached: int, raised: str) -> Exhausted | None:
        """Count this start if it was futile. Return a refusal at `no_progress_max`, else None."""
        stepless_starts = self._count_stepless(group, reached)
        furthest_step = self._furthest_step.get(group, 0)
        if reached > furthest_step:
            self._furthest_step[group] = reached
            self._futile_starts[group] = 0
            return None
        if furthest_step == 0:
            # The group has never made a step, so there is no step to compare with. Count only the
            # starts in a row that raise the same exception.
            if raised != self._last_exception.get(group, ""):
                self._last_exception[group] = raised
                self._futile_starts[group] = 0
            if not raised:
                # The cause was a signal, or an unreachable lighthouse or peer. That is not counted.
                return None
        futile_starts = self._futile_starts.get(group, 0) + 1
        self._futile_starts[group] = futile_starts
        if not self._policy.gives_up_after(futile_starts):
            return None
        if furthest_step and stepless_starts >= futile_starts:
            how = "ended before their first step"
        elif furthest_step:
            how = (
                f"ended without passing step {furthest_step}: the batch there, or this node, is "
                "suspect"
            )
        else:
            how = "raised this before the first step"
        return Exhausted(f"{futile_starts} attempts in a row {how}", were_restarts_allowed=True)


@dataclasses.dataclass
class _Failures:
    """What an automatic budget remembers of the failed starts of one group."""

    # The furthest step that any start of the group has reached.
    reached: int = 0
    # The furthest step of the starts after that one, which may have gone back to a checkpoint.
    reached_since: int = 0
    # The number of failures in the current series. The pause grows with it. A new series begins
    # with the failure of a start that has made progress.
    in_series: int = 0
    # The number of futile starts in a row.
    futile_starts: int = 0
    # Whether the most recent start has committed a step.
    has_made_steps: bool = False

    def gets_further(self, reached: int) -> bool:
        """Note the step that a start has reached, and return whether that is progress."""
        if reached > self.reached:
            self.reached = reached
            self.reached_since = 0
            return True
        is_further = reached > self.reached_since > 0
        self.reached_since = max(reached, self.reached_since)
        return is_further


class AutomaticBudget(RestartBudget):
    """`--max-restarts auto`: a group starts again as long as the job gets further.

    A group is given up after `no_progress_max` futile starts in a row. Here every failed start is
    futile, except in three cases:

    - It reached a later step than all starts before it, or than all since the furthest one.
    - It committed no step at all, but other groups train on (`job_goes_on`).
    - It committed no step at all, but ran for `progress_s`.

    The first restart is immediate. Later ones follow a pause that doubles up to half an hour: the
    node may be broken, and may be repaired. The pauses begin again from zero after a start that has
    made progress.
    """

    def __init__(self, policy: BudgetPolicy) -> None:
        super().__init__(policy)
        self._failures: dict[str, _Failures] = {}

    def ask(
        self, group: str, ran_s: float, steps: int, reached: int = 0, raised: str = ""
    ) -> float | Exhausted:
        del raised
        policy = self._policy
        failures = self._failures.setdefault(group, _Failures())
        # A script without a Manager commits no steps. So a start with 0 `steps` is judged by
        # how long it has run.
        has_run_long = ran_s >= policy.progress_s
        has_got_further = failures.gets_further(reached) if steps else has_run_long
        failures.futile_starts = 0 if has_got_further else failures.futile_starts + 1
        failures.has_made_steps = steps > 0
        stepless_starts = self._count_stepless(group, reached)
        if policy.gives_up_after(failures.futile_starts):
            step = failures.reached
            how = f"without passing step {step}" if step else "before the first step"
            if step and stepless_starts >= failures.futile_starts:
                how = "before their first step"
            return Exhausted(
                f"{failures.futile_starts} attempts in a row ended {how}",
                were_restarts_allowed=True,
            )
        if has_run_long or steps >= STEPS_OF_PROGRESS:
            # This failure is the first of a new series, so the restart has no pause.
            failures.in_series = 1
        else:
            failures.in_series += 1
        self._restarts[group] = self.restarts(group) + 1
        return _pause(failures.in_series, policy.pause_s, AUTOMATIC_PAUSE_MAX_S)

    def forgive(self, group: str) -> None:
        self._failures.pop(group, None)

    def job_goes_on(self) -> None:
        """Note that other groups have trained on after a failure.

        While the job gets further, a start that fails before its first step is not futile. `ask`
        has already counted such a start as futile, so reset the count of its group here.
        """
        for failures in self._failures.values():
            if not failures.has_made_steps:
                failures.futile_starts = 0

    def describe(self, group: str) -> str:
        return f"restart {self.restarts(group)}"


def make_budget(policy: BudgetPolicy) -> RestartBudget:
    return AutomaticBudget(policy) if policy.is_automatic else RestartBudget(policy)


def _pause(failures: int, first_s: float, longest_s: float) -> float:
    """Return the pause after this many failures in a row: 0, then `first_s`, then doubling."""
    if failures <= FAILURES_WITHOUT_PAUSE:
        return 0.0
    doublings = min(failures - FAILURES_WITHOUT_PAUSE - 1, DOUBLINGS_MAX)
    return min(longest_s, first_s * 2.0**doublings)
