"""Finds that a script without a Manager has stopped stepping, and says where its ranks are.

All that the agent knows of such a script is when its optimizers step. A stall need not be a hang,
since a long first validation or a final upload makes no steps either. So a stall is at first only
reported, and `--restart-on-hang` acts only once it is overdue. A stall is overdue in either of two
cases:

- No rank has been busy for a while, a minute by default. A rank that hangs is not busy.
- The stall has lasted OVERDUE_BUSY_S, however busy the ranks are.

The limit is learned (learning.py): a safety factor times the longest recent pause between steps,
and at least `floor_s` (10 seconds by default). Until the job has timed INTERVALS_MIN pauses, the
limit is at least LEARNING_FACTOR * `floor_s`, and the first case above does not apply.

What is learned belongs to the job: each attempt begins with the StepTimes of those before it.

An attempt's *startup* lasts until its step number WARM_UP. Its first step would be too early an
end, since torch's checkpoint functions step the optimizer before they load. In a startup, the limit
is the safety factor times what earlier startups have taken. A resume loads more than a first
startup, and may exceed that. So `timeout_s` alone does not end a startup whose ranks are busy, and
the limits double with each startup that is ended.
"""

import collections
import dataclasses
import enum
import itertools
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec

from everstep.core.hangs.learning import INTERVALS_MIN, SAFETY_FACTOR, WARM_UP, Peak, limit_for
from everstep.core.hangs.stacks import OURS, exit_blockers, main_thread, own_line, waits_for_others
from everstep.core.name_lists import first_names
from everstep.core.node_reports import Stall, StepTimes

# Until the limit is learned, it is at least this factor times `floor_s`.
LEARNING_FACTOR = 6.0
# A stall is overdue once no rank has been busy for this factor times `floor_s`.
OVERDUE_IDLE_FACTOR = 6.0
OVERDUE_BUSY_S = 1800.0
# The limits of a startup double at most this often. A minute has then grown to weeks.
DOUBLINGS_MAX = 16
# A longer gap between two polls means that the machine was suspended. The excess is not counted.
POLL_GAP_MAX_S = 5.0
LISTED_MAX = 3
STACKS_CHARS_MAX = 8000
# This file starts the script. Its frames, and those of its callers, are cut from a reported stack.
_LAUNCHER = f"{OURS}/launcher/script.py"


@dataclasses.dataclass(frozen=True, kw_only=True)
class StallPolicy:
    """The limits of a stall, in seconds."""

    # The minimum of the learned limit.
    floor_s: float = 10.0
    safety_factor: float = SAFETY_FACTOR
    # If set, a stall is overdue after exactly this time, in place of this file's own rules. A
    # startup that has a limit of its own gets at least this time.
    timeout_s: float | None = None


class LastStep(NamedTuple):
    """A rank's number of optimizer steps, and the time of the last one, or else of its launch."""

    steps: int
    at: float


class RankSample(NamedTuple):
    """A rank's stacks, or "" if it shows none."""

    stacks: str
    # The flight recorder shows that the rank waits for others. On a GPU its stacks do not.
    is_waiting: bool = False


class Activity(enum.Enum):
    """Whether a node's workers or their descendants use CPU time or I/O (monitor/activity.py)."""

    BUSY = enum.auto()
    IDLE = enum.auto()
    # No activity was seen, but some of the counters could not be read.
    UNKNOWN = enum.auto()


class _StepTimer:
    """Adds the pauses of one attempt to what the job's earlier attempts have shown."""

    def __init__(self, earlier: StepTimes) -> None:
        self.earlier = earlier
        # The most steps that a rank has made in this attempt.
        self.steps = 0
        # The longest pause between two steps of this attempt's startup.
        self.warm_up_s = 0.0
        self._startup_s = earlier.startup_s
        self._early_pause_s = earlier.early_pause_s
        self._longest_pause = Peak(earlier.pause_s)
        # The peak as it was at the last step, so that it does not fade during a stall.
        self.pause_s = earlier.pause_s

    def note(self, before: LastStep, after: LastStep) -> None:
        """Learn from the time between a rank's last step at one poll, and its last at the next.

        Several steps may lie in that time, so it is an upper bound for each pause between them.
        """
        pause_s = max(0.0, after.at - before.at)
        if before.steps < WARM_UP:
            self._startup_s = max(self._startup_s, pause_s)
            if before.steps:
                self.warm_up_s = max(self.warm_up_s, pause_s)
            return
        if before.steps < WARM_UP + INTERVALS_MIN:
            self._early_pause_s = max(self._early_pause_s, pause_s)
        self._longest_pause.note(pause_s, after.at)
        self.pause_s = self._longest_pause.seconds_at(after.at)

    @property
    def times(self) -> StepTimes:
        """What the job knows by now. An attempt adds nothing until it is beyond its startup."""
        if self.steps <= WARM_UP:
            return self.earlier
        return StepTimes(
            pauses=self.earlier.pauses + self.steps - WARM_UP,
            startup_s=self._startup_s,
            early_pause_s=self._early_pause_s,
            pause_s=self.pause_s,
        )


class StallDetector:
    """Detects a stall among one group's ranks on one node, in one attempt. Ranks have names.

    At each poll call `note`. If it returns True, pass each rank's RankSample to `check`.
    """

    def __init__(self, policy: StallPolicy, earlier: StepTimes) -> None:
        self._policy = policy
        self._timer = _StepTimer(earlier)
        self._polled_at: float | None = None
        self._stepped: dict[str, LastStep] = {}
        self._without_step_s: dict[str, float] = {}
        # What `check` got at the previous poll, and for how long no rank has stepped or been busy.
        self._samples: Mapping[str, RankSample] = {}
        self._all_idle_s = 0.0
        self._activity: Activity | None = None
        # The rank of this node that most likely caused the latest stall.
        self.suspect = ""
        # That rank's script has ended, and a thread keeps its process alive.
        self.is_suspect_exiting = False

    @property
    def steps(self) -> int:
        return self._timer.steps

    @property
    def times(self) -> StepTimes:
        """What the next attempt is to begin with."""
        return self._timer.times

    @property
    def times_if_ended(self) -> StepTimes:
        """What the next attempt is to begin with, if this one is ended for its stall."""
        if not self.is_in_timed_startup:
            return self.times
        return msgspec.structs.replace(self.times, ended_startups=self.times.ended_startups + 1)

    @property
    def is_in_timed_startup(self) -> bool:
        """Whether the attempt is in its startup, and earlier ones show how long that takes."""
        return self.steps < WARM_UP and self._timer.earlier.startup_s > 0

    @property
    def has_limit(self) -> bool:
        """Whether anything is known of how long the next step may take."""
        return self.steps > 0 or self.is_in_timed_startup

    @property
    def limit_s(self) -> float:
        """The time without a step that counts as a stall. A shorter `timeout_s` caps it."""
        policy = self._policy
        timer = self._timer
        floor_s = LEARNING_FACTOR * policy.floor_s
        if not self.has_limit:
            return floor_s
        if self.is_in_timed_startup:
            # A script that saves before it validates may resume with that validation.
            longest_s = max(timer.earlier.startup_s, timer.warm_up_s, timer.pause_s)
            floor_s = min(floor_s, policy.timeout_s or floor_s)
            return self._growth * limit_for(longest_s, policy.safety_factor, floor_s)
        longest_s = timer.pause_s
        if self.steps < WARM_UP + INTERVALS_MIN:
            longest_s = max(longest_s, timer.earlier.early_pause_s)
        if self._is_learned:
            floor_s = policy.floor_s
        else:
            longest_s = max(longest_s, timer.warm_up_s)
        limit_s = limit_for(longest_s, policy.safety_factor, floor_s)
        return min(limit_s, policy.timeout_s or limit_s)

    @property
    def _growth(self) -> int:
        """The factor for a startup's limits. It doubles with each startup that was ended."""
        return 1 << min(self._timer.earlier.ended_startups, DOUBLINGS_MAX)

    @property
    def _is_learned(self) -> bool:
        return self.times.pauses >= INTERVALS_MIN

    def note(self, ranks: Mapping[str, LastStep], now: float) -> bool:
        """Record the last step of each running rank. Return whether to call `check`."""
        elapsed_s = 0.0 if self._polled_at is None else min(now - self._polled_at, POLL_GAP_MAX_S)
        self._polled_at = now
        for name, last_step in ranks.items():
            self.learn(name, last_step)
        if self.steps and not self.is_in_timed_startup:
            # No limit for a pause between steps applies to a rank that has made none.
            ranks = {name: last_step for name, last_step in ranks.items() if last_step.steps}
        # Each rank has its own time without a step. All ranks share one limit for that time.
        without_step_s = dict.fromkeys(ranks, 0.0)
        for name, last_step in ranks.items():
            if self._stepped.get(name) == last_step:
                without_step_s[name] = self._without_step_s[name] + elapsed_s
        has_stepped_since_poll = self._stepped != ranks
        self._stepped = dict(ranks)
        self._without_step_s = without_step_s
        longest_s = max(without_step_s.values(), default=0.0)
        if not self.has_limit:
            # The script may never make a step that is counted. So look only once in each `limit_s`.
            return longest_s // self.limit_s > max(0.0, longest_s - elapsed_s) // self.limit_s
        # Telling whether ranks are busy takes several polls, so `check` starts at half the limit.
        if longest_s < self.limit_s / 2:
            self._samples = {}
            self._all_idle_s = 0.0
            return False
        # A step ends the idle time here. A busy rank ends it in `check`.
        self._all_idle_s = 0.0 if has_stepped_since_poll else self._all_idle_s + elapsed_s
        return True

    def learn(self, name: str, last_step: LastStep) -> None:
        """Learn from a rank's steps since the last poll, as when the rank has ended meanwhile."""
        self._timer.steps = max(self._timer.steps, last_step.steps)
        before = self._stepped.get(name)
        if before is not None and before != last_step:
            self._timer.note(before, last_step)

    def excuse(self) -> None:
        """Forget the time without a step so far, and learn nothing from it."""
        self._stepped = {}

    def check(
        self, samples: Mapping[str, RankSample], activity: Activity | None = None
    ) -> Stall | None:
        """Record the ranks' stacks and activity. Return a Stall if a rank is past the limit."""
        has_moved = any(_has_moved(self._samples.get(name), it) for name, it in samples.items())
        if has_moved or activity is Activity.BUSY:
            self._all_idle_s = 0.0
        self._activity = activity
        self._samples = samples
        samples = {name: samples[name] for name in samples if name in self._stepped}
        late = [name for name in samples if self._without_step_s[name] >= self.limit_s]
        if not late:
            return None
        for_s = max(self._without_step_s[name] for name in late)
        # The stall is reported as busy if any rank was busy within the last third of the limit.
        is_busy = self.has_limit and self._all_idle_s < self.limit_s / 3
        # Ranks that wait for each other make their last steps a moment apart. So the report also
        # covers those that are only past half the limit.
        stalled = {
            name: samples[name]
            for name in samples
            if self._without_step_s[name] >= self.limit_s / 2
        }
        steps = {name: self._stepped[name].steps for name in stalled}
        places = _places(stalled, steps, is_busy=is_busy)
        likeliest = places[0]
        self.suspect = likeliest.ranks[0]
        self.is_suspect_exiting = bool(likeliest.exit_blockers)
        return Stall(
            for_s=for_s,
            where=_described(places, is_busy=is_busy, has_limit=self.has_limit),
            # If even the likeliest ranks only wait for others, no line on this node is to blame.
            line="" if likeliest.waits else (likeliest.exact_line or "unknown"),
            ranks=len(likeliest.ranks),
            steps=steps[self.suspect],
            is_busy=is_busy,
            is_overdue=self._is_overdue(for_s),
            stacks=main_stacks(samples, first=self.suspect),
            has_no_limit=not self.has_limit,
        )

    def is_overdue_even_if_busy(self, stall: Stall) -> bool:
        """Return whether this stall is overdue by its length alone.

        If so, the agent need not know what the ranks on other nodes do. That never holds for a
        startup, since this node's ranks may never step an optimizer at all.
        """
        return not self.is_in_timed_startup and self._is_overdue_by_length(stall.for_s)

    def _is_overdue(self, for_s: float) -> bool:
        """Return whether a stall is overdue, based on the ranks of this node alone."""
        if self.is_in_timed_startup:
            return self._is_startup_overdue(for_s)
        if not self.has_limit:
            return False
        return self._is_overdue_by_length(for_s) or self._is_overdue_by_idleness()

    def _is_startup_overdue(self, for_s: float) -> bool:
        """Return whether the ranks have been idle for too long, or the startup is far too long.

        In a startup, `timeout_s` is only a minimum, since a resume may be busy loading for longer.
        """
        idle_max_s = OVERDUE_IDLE_FACTOR * self._policy.floor_s
        if (timeout_s := self._policy.timeout_s) is not None:
            if for_s < self._growth * timeout_s:
                return False
            idle_max_s = min(idle_max_s, timeout_s)
        return self._is_idle_for(idle_max_s) or for_s >= self._growth * OVERDUE_BUSY_S

    def _is_overdue_by_length(self, for_s: float) -> bool:
        if self._policy.timeout_s is not None:
            return for_s >= self._policy.timeout_s
        return for_s >= max(OVERDUE_BUSY_S, self.limit_s)

    def _is_overdue_by_idleness(self) -> bool:
        if self._policy.timeout_s is not None or not self._is_learned:
            return False
        return self._is_idle_for(OVERDUE_IDLE_FACTOR * self._policy.floor_s)

    def _is_idle_for(self, seconds: float) -> bool:
        return self._all_idle_s >= seconds and self._activity is not Activity.UNKNOWN


def _has_moved(before: RankSample | None, after: RankSample) -> bool:
    """Return whether both samples show the main thread's stack, and the two differ."""
    if before is None:
        return False
    frames_before = main_thread(before.stacks)
    frames_after = main_thread(after.stacks)
    return bool(frames_before and frames_after) and frames_before != frames_after


# ---- for people


class _Place(NamedTuple):
    """Ranks that are at the same line of the script."""

    # The line is written as "train.py:17". It is "" for ranks that show no stacks.
    line: str
    # The line of a library at which the ranks stand within that line's call, or "".
    within: str
    # The ranks are in a collective, or in a backward pass.
    waits: bool
    # The script has ended, and these threads keep the ranks alive.
    exit_blockers: tuple[str, ...]
    ranks: list[str]

    @property
    def exact_line(self) -> str:
        return f"{self.line} ({self.within})" if self.within else self.line


def _places(
    samples: Mapping[str, RankSample], steps: Mapping[str, int], *, is_busy: bool
) -> list[_Place]:
    """Group the ranks by their line. Those that most likely hold the others up come first.

    A rank that waits for others is not the cause, so such ranks come last. On a GPU, however, a
    rank waits at whichever line needs a result, and its stack does not show that it waits. So the
    line with the fewest ranks comes first: if seven ranks are at one line and one is at another,
    the seven probably wait for the one. Under a trainer all ranks are at one line of the script, so
    the innermost line counts too, unless the ranks move. Among equals, the fewest steps come first.
    """
    ranks_at: dict[tuple[str, str, bool, tuple[str, ...]], list[str]]
    ranks_at = collections.defaultdict(list)
    for name, sample in samples.items():
        frames = [(frame.file, frame.line) for frame in main_thread(sample.stacks)]
        innermost_line = ":".join(frames[0]) if frames else ""
        # `own_line` skips libraries, so it finds nothing in a script that is an installed package.
        line = own_line(frames) or innermost_line
        waits = sample.is_waiting or bool(waits_for_others(sample.stacks))
        stands_in_library = not (waits or is_busy or line == innermost_line or own_line(frames[:1]))
        within = innermost_line.rpartition("/")[2] if stands_in_library else ""
        ranks_at[line, within, waits, exit_blockers(sample.stacks)].append(name)
    places = [_Place(*place, ranks) for place, ranks in ranks_at.items()]
    return sorted(places, key=lambda it: (it.waits, len(it.ranks), steps[it.ranks[0]]))


class _Verb(NamedTuple):
    singular: str
    plural: str


def _described(places: Sequence[_Place], *, is_busy: bool, has_limit: bool) -> str:
    """Say what the ranks do at each place. Only those at the first place are said to "hang"."""
    clauses = []
    for place in places[:LISTED_MAX]:
        ranks = first_names(place.ranks, LISTED_MAX)
        if place.exit_blockers:
            threads = "thread" if len(place.exit_blockers) == 1 else "threads"
            blockers = f"the non-daemon {threads} {first_names(place.exit_blockers, LISTED_MAX)}"
            clauses.append(f"{ranks} cannot exit because of {blockers}")
            continue
        if not place.line:
            verb = _Verb("shows no stacks", "show no stacks")
        elif place.waits:
            verb = _Verb("waits", "wait")
        elif not has_limit:
            verb = _Verb("is", "are")
        elif is_busy:
            verb = _Verb("is busy", "are busy")
        elif place is places[0]:
            verb = _Verb("hangs", "hang")
        else:
            verb = _Verb("stands", "stand")
        does = verb.plural if len(place.ranks) > 1 else verb.singular
        # If two places share the script's line, the library's line may tell them apart.
        is_ambiguous = any(it is not place and it.line == place.line for it in places)
        line = place.exact_line if is_ambiguous else place.line
        at = f" at {line}" if line else ""
        clauses.append(f"{ranks} {does}{at}")
    return "; ".join(clauses)


def main_stacks(samples: Mapping[str, RankSample], first: str = "") -> str:
    """Return the stack of each rank's main thread. Equal ones are shown once."""
    ranks_with: dict[str, list[str]] = collections.defaultdict(list)
    # False sorts before True, so the rank `first` leads.
    for name in sorted(samples, key=lambda name: name != first):
        frames = itertools.takewhile(
            lambda frame: frame.file != _LAUNCHER, main_thread(samples[name].stacks)
        )
        text = "".join(f'  File "{file}", line {line} in {call}\n' for file, line, call in frames)
        ranks_with[text or "  none: its process is stopped, or is blocked in the kernel\n"].append(
            name
        )
    chars_per_stack = STACKS_CHARS_MAX // len(ranks_with)
    return "".join(
        f"stack of {', '.join(names)} (most recent call first):\n{_cut(text, chars_per_stack)}"
        for text, names in ranks_with.items()
    )


def _cut(text: str, chars_max: int) -> str:
    """Shorten a stack in its middle. The script's own lines are at both ends."""
    if len(text) <= chars_max:
        return text
    head = text[: chars_max // 2].rpartition("\n")[0]
    tail = text[-chars_max // 2 :].partition("\n")[2]
    return f"{head}\n  ...\n{tail}"
