"""How often the workers of a node are started again, and after which pause: `--max-restarts`."""

import dataclasses

import msgspec

# A process that has committed so many steps has made progress.
STEPS_OF_PROGRESS = 10
AUTOMATIC_PAUSE_MAX_S = 1800.0


@dataclasses.dataclass(frozen=True, kw_only=True)
class BudgetPolicy:
    """`max_restarts` 0: never again, progress or not."""

    max_restarts: int = 0
    # `--max-restarts auto`, in place of a number.
    is_automatic: bool = False
    pause_s: float = 1.0
    pause_max_s: float = 60.0
    quick_s: float = 10.0
    progress_s: float = 3600.0
    no_progress_max: int = 0  # 0: such a group is not given up for that

    @property
    def allows_restarts(self) -> bool:
        return self.is_automatic or self.max_restarts > 0


class Exhausted(msgspec.Struct, frozen=True):
    """No more; `why` is for people. `was_given`: there was a budget, and it did not help."""

    why: str
    was_given: bool


class RestartBudget:
    """How often the workers of a node may be started again, and how soon: over all its groups.

    `max_restarts` counts restarts without progress between them. An attempt made progress when it ran for `progress_s`,
    or when one of its processes committed `STEPS_OF_PROGRESS` steps through Everstep. Then everything is given back.
    The groups' restarts are numbers that all nodes of a group agree on.

    Apart from that, a group is given up whose attempts end, `no_progress_max` times in a row, without a step beyond the
    furthest that an earlier one reached. Before a group's first step only attempts count that raise the same exception:
    those that end because the lighthouse, a peer or the network was away do not.

    The first restart is immediate. Attempts that end within `quick_s` of their start, one after the other, are followed
    by pauses that double, whatever the budget: a broken node must not spin.
    """

    def __init__(self, policy: BudgetPolicy) -> None:
        self._policy = policy
        self._restarts: dict[str, int] = {}  # of each group, as agreed last
        self._forgiven: dict[str, int] = {}  # those before its last progress
        self._furthest: dict[str, int] = {}  # step that an attempt of each group reached
        self._idle: dict[str, int] = {}  # attempts in a row that got no further
        self._raised: dict[str, str] = {}  # what ended the last attempt before the first step
        self._quick = 0  # attempts in a row that ended soon after their start

    def agreed(self, group: str, restarts: int) -> None:
        """The nodes of a new round have had so many restarts: the most that any of them knows of."""
        self._restarts[group] = max(restarts, self.restarts(group))

    def restarts(self, group: str) -> int:
        return self._restarts.get(group, 0)

    @property
    def used(self) -> int:
        return sum(count - self._forgiven.get(group, 0) for group, count in self._restarts.items())

    def ask(
        self, group: str, ran_s: float, steps: int, reached: int = 0, raised: str = ""
    ) -> float | Exhausted:
        """An attempt of this group has failed after `ran_s`, having committed `steps` steps, the last with the number
        `reached`. `raised`: see WorkerGone. Returns after how many seconds to start again."""
        policy = self._policy
        if (given_up := self._no_progress(group, reached, raised)) is not None:
            return given_up
        if ran_s >= policy.progress_s or steps >= STEPS_OF_PROGRESS:
            self._forgiven = dict(self._restarts)
            self._quick = 0
        if self.used >= policy.max_restarts:
            if policy.max_restarts <= 0:
                return Exhausted(
                    "no restarts (--max-restarts auto brings it back)", was_given=False
                )
            return Exhausted(
                f"{self.used} of {policy.max_restarts} restarts are used up", was_given=True
            )
        self._quick = self._quick + 1 if ran_s < policy.quick_s else 0
        self._restarts[group] = self.restarts(group) + 1
        return _pause(self._quick, policy.pause_s, policy.pause_max_s)

    def job_goes_on(self) -> None:
        """Other groups have trained on after a failure. A fixed budget does not care."""

    def describe(self, group: str) -> str:
        """Return what people read of the restart that was granted last."""
        del group
        return f"restart {self.used} of {self._policy.max_restarts}"

    def _no_progress(self, group: str, reached: int, raised: str) -> Exhausted | None:
        furthest = self._furthest.get(group, 0)
        if reached > furthest:
            self._furthest[group], self._idle[group] = reached, 0
            return None
        if furthest == 0 and raised != self._raised.get(group, ""):
            self._raised[group], self._idle[group] = raised, 0
        if furthest == 0 and not raised:
            return None
        self._idle[group] = self._idle.get(group, 0) + 1
        if not 0 < self._policy.no_progress_max <= self._idle[group]:
            return None
        how = "raised this before the first step"
        if furthest:
            how = (
                f"ended without passing step {furthest}: the batch there, or this node, is suspect"
            )
        return Exhausted(f"{self._idle[group]} attempts in a row {how}", True)


@dataclasses.dataclass
class _Failures:
    """What the attempts of one group have come to, since its last progress."""

    # The last step of the last attempt that committed one.
    reached: int = 0
    # Attempts in a row that made too few steps to count as progress. The pause grows with them.
    short: int = 0
    # Attempts in a row after which the job was no further.
    in_vain: int = 0
    has_made_steps: bool = False


class AutomaticBudget(RestartBudget):
    """`--max-restarts auto`: a group starts again as long as the job makes progress.

    The job has made progress if the group got further than the last time, or if other groups train
    on while this one does not get to its first step. After `no_progress_max` attempts in a row
    without either, the group is given up.

    The first restart is immediate. While the group itself makes no progress, the pauses then
    double, up to half an hour: its node may be broken, and may be repaired.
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
        # A script without a Manager counts no steps. Only its time tells.
        has_run_long = ran_s >= policy.progress_s
        is_further = reached > failures.reached if steps else has_run_long
        failures.in_vain = 0 if is_further else failures.in_vain + 1
        failures.has_made_steps = steps > 0
        failures.reached = reached or failures.reached
        if 0 < policy.no_progress_max <= failures.in_vain:
            how = (
                f"without passing step {failures.reached}"
                if failures.reached
                else "before the first step"
            )
            return Exhausted(f"{failures.in_vain} attempts in a row ended {how}", was_given=True)
        failures.short = 1 if has_run_long or steps >= STEPS_OF_PROGRESS else failures.short + 1
        self._restarts[group] = self.restarts(group) + 1
        return _pause(failures.short, policy.pause_s, AUTOMATIC_PAUSE_MAX_S)

    def job_goes_on(self) -> None:
        for failures in self._failures.values():
            if not failures.has_made_steps:
                failures.in_vain = 0

    def describe(self, group: str) -> str:
        return f"restart {self.restarts(group)}"


def make_budget(policy: BudgetPolicy) -> RestartBudget:
    return AutomaticBudget(policy) if policy.is_automatic else RestartBudget(policy)


def _pause(failures: int, first_s: float, longest_s: float) -> float:
    """Return the pause after so many quick failures in a row. It doubles from the second on."""
    if failures < 2:
        return 0.0
    return min(longest_s, first_s * 2.0 ** min(failures - 2, 30))
