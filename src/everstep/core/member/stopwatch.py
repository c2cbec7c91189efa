"""Records what a member's training thread is doing, and where its time goes.

The training thread tells the Stopwatch of each change. Heartbeats, `Manager.metrics` and the job's
goodput are all computed from it. From the heartbeats the lighthouse learns who is stuck or slow.
The member itself reads it to see whether its first steps as a joiner are too slow (learners.py),
and how long it has waited in a collective.

The thread is always in one *activity*. `mark` begins the next, and `evaluate` and `train` switch to
and from EVALUATING. A *stretch* is one span of COMPUTING, in which the script runs no collective.
Within a section, such as the writing of a checkpoint, the member does not count as stuck.

The training thread writes without the state machine's lock, and other threads read at any time. So
values that belong together are kept in a tuple, which is replaced in one assignment.
"""

import dataclasses

from everstep.core.full_speed import FullSpeed
from everstep.core.hangs.learning import WARM_UP
from everstep.core.ledger import Account, JobTime, Ledger
from everstep.core.messages import BETWEEN, EVALUATION, LOADING, MODEL, SCRIPT_ACTIVITIES, Activity
from everstep.core.pause import Pause
from everstep.core.types import NO_ROUND, FailureRound

# `longest_s` shrinks by this factor after each stretch of computing. So one slow step is forgotten
# after a few hundred steps.
LONGEST_DECAY = 0.99
# The longest stretch of computing is kept for each of this many recent steps.
STEPS_RECENT = 8
SECTION_CHARS_MAX = 64
# The maximum number of names in the breakdown of the script's time (`computed_ms`).
SECTIONS_MAX = 8
# A heartbeat that is this late means that the whole process was paused.
PAUSE_S = 1.0


@dataclasses.dataclass
class Stopwatch:
    """Times the activities of one training thread. Every `now` is on the monotonic clock."""

    # What the training thread does, and since when.
    doing: tuple[Activity, float] = (Activity.STARTING, 0.0)
    # How many steps have committed in this process. The member's state machine counts them.
    steps: int = 0
    # The longest stretch of computing since the warm-up steps. It decays by LONGEST_DECAY.
    longest_s: float = 0.0
    # This process's total time in each *account*, such as training, recovering or waiting.
    ledger: Ledger = dataclasses.field(default_factory=Ledger)
    # The seconds since the job's first step, split by what they were spent on.
    # replica_groups/engine/member/job_time.py keeps it up to date.
    job_time: JobTime = dataclasses.field(default_factory=JobTime)
    # The job's speed with all its groups. replica_groups/engine/member/job_time.py keeps it up to date too.
    full_speed: FullSpeed = dataclasses.field(default_factory=FullSpeed)
    # A failure has struck since the script last began to compute.
    is_disturbed: bool = False
    # How long the latest failure has held this member up. It is set once the member trains again.
    pause: Pause | None = None
    # While a failure holds the member up, this is the ledger's `lost_ms` from before it.
    lost_before_failure_ms: int | None = None
    # The latest failure round that no longer holds the member up.
    _round_got_over: FailureRound = NO_ROUND

    # The open sections, with the innermost one last.
    _sections: tuple[str, ...] = ()
    # A section was open during the current stretch of computing, so its duration is not typical.
    _had_section: bool = False
    # When the activity began during which the member was last evicted.
    _evicted_in: float | None = None
    # The longest stretch of computing in the current step, and in each recent step. Unlike
    # `longest_s`, these include the warm-up steps, and do not decay.
    _longest_in_step_s: float = 0.0
    _recent_longest_s: tuple[float, ...] = ()
    # When the last pause of the whole process ended, and how long it was.
    _last_pause: tuple[float, float] = (0.0, 0.0)

    # The seconds that the script has computed up to `_counted_at`, by what it did. A key is MODEL,
    # BETWEEN, LOADING, EVALUATION, or the name of a section.
    _computed_s: dict[str, float] = dataclasses.field(default_factory=dict)
    _counted_at: float = 0.0
    # The part of its loop that the script is in: MODEL (the forward and backward pass), or BETWEEN
    # (its own code between steps).
    _loop_part: str = MODEL
    # Whether the script's module reports its forward passes. If not, nothing shows where the code
    # between two steps ends, so `_loop_part` stays MODEL.
    _sees_forward_passes: bool = False
    _is_loading: bool = False

    # ---- what the training thread reports

    def mark(self, activity: Activity, now: float) -> None:
        """Note that another activity begins. This is cheap enough to call for every collective."""
        before, since = self.doing
        self._add_computing_time(now)
        self.doing = (activity, now)
        if activity is Activity.COMPUTING:
            self.is_disturbed = False
            self.ledger.enter(Account.TRAINING, now)
        if before is not Activity.COMPUTING:
            return
        # A stretch of computing ends here.
        if not self._had_section and since != self._evicted_in:
            stretch_s = now - since
            if self.steps > WARM_UP:
                self.longest_s = max(stretch_s, self.longest_s * LONGEST_DECAY)
            self._longest_in_step_s = max(stretch_s, self._longest_in_step_s)
        self._had_section = bool(self._sections)

    def note_failure(self, now: float) -> None:
        """Note a failure, and count the current wait as spent on detecting it.

        Suppose that the thread has waited in a reduction for 2 s when it learns of a peer's death.
        Those 2 s were counted as training, and now move to DETECTING.
        """
        if self.lost_before_failure_ms is None:
            self.lost_before_failure_ms = self.ledger.spent(now).lost_ms
        if not self.is_disturbed:
            self.is_disturbed = True
            activity, since = self.doing
            # What the script has computed meanwhile is not lost.
            if activity not in SCRIPT_ACTIVITIES:
                self.ledger.reassign(Account.DETECTING, since, now)

    def note_survival(self, round_id: FailureRound, now: float) -> None:
        """Note that the member trains again after `note_failure`, and measure its pause."""
        assert self.lost_before_failure_ms is not None
        if round_id > self._round_got_over:
            lost_ms = self.ledger.spent(now).lost_ms - self.lost_before_failure_ms
            self.pause = Pause(self._round_got_over, round_id, max(0, lost_ms) / 1e3)
        self.forget_failure(round_id)

    def forget_failure(self, round_id: FailureRound) -> None:
        """Measure no further pause for the rounds up to this one."""
        self.lost_before_failure_ms = None
        self._round_got_over = round_id

    def evaluate(self, now: float) -> None:
        """Note that a forward pass in eval mode begins.

        Each pass is a sign of life, and restarts the activity's timer. The activity stays
        EVALUATING after the pass, while the script computes a metric or loads more data.
        """
        self._add_computing_time(now)
        activity, _ = self.doing
        if activity in SCRIPT_ACTIVITIES:
            # If this ends a stretch of computing, the stretch is not measured: only `mark` does so.
            self.doing = (Activity.EVALUATING, now)

    def train(self, now: float) -> None:
        """Note that a forward pass in training mode begins."""
        self._add_computing_time(now)
        self._loop_part = MODEL
        self._sees_forward_passes = True
        activity, _ = self.doing
        if activity is Activity.EVALUATING:
            self.doing = (Activity.COMPUTING, now)

    def load(self, now: float, *, is_over: bool) -> None:
        """Note that the script asks a DataLoader for a batch or, with `is_over`, has got it."""
        self._add_computing_time(now)
        self._is_loading = not is_over

    def step_ended(self) -> None:
        """Note that the script proceeds to its next step."""
        self._loop_part = BETWEEN if self._sees_forward_passes else MODEL
        self._recent_longest_s = (*self._recent_longest_s, self._longest_in_step_s)[-STEPS_RECENT:]
        self._longest_in_step_s = 0.0

    def open_section(self, name: str, now: float) -> None:
        """Open a section. Until it is closed, the lighthouse does not call this member stuck."""
        self._add_computing_time(now)
        self._had_section = True
        self._sections = (*self._sections, name[:SECTION_CHARS_MAX])

    def close_section(self, now: float) -> None:
        """Close the innermost section, and restart the timer of the script's activity.

        Otherwise the member would look stuck as soon as a long section has ended.
        """
        self._add_computing_time(now)
        self._sections = self._sections[:-1]
        activity, _ = self.doing
        if activity in SCRIPT_ACTIVITIES:
            self.doing = (activity, now)

    def _add_computing_time(self, now: float) -> None:
        """If the script was running, add the time since the last call to `_computed_s`."""
        activity, _ = self.doing
        if activity in SCRIPT_ACTIVITIES:
            if self._sections:
                name = self._sections[-1]
            elif activity is Activity.EVALUATING:
                name = EVALUATION
            elif self._is_loading:
                name = LOADING
            else:
                name = self._loop_part
            if name in self._computed_s or len(self._computed_s) < SECTIONS_MAX:
                self._computed_s[name] = self._computed_s.get(name, 0.0) + now - self._counted_at
        self._counted_at = now

    # ---- for heartbeats, on any thread

    def note_eviction(self) -> None:
        """Do not measure the current stretch, or a hang would raise the learned timeout."""
        _, self._evicted_in = self.doing

    def note_heartbeat(self, due_at: float, now: float) -> None:
        """Note when a heartbeat is made. A very late one shows that the process has paused."""
        late_s = now - due_at
        if late_s >= PAUSE_S:
            self._last_pause = (now, late_s)

    def activity_at(self, now: float) -> tuple[Activity, float]:
        """Return the training thread's activity, and for how many seconds it has lasted.

        If the whole process was paused during the activity, as by SIGSTOP, that time is excluded.
        Otherwise the lighthouse could conclude from it that this member, or one that it waits for,
        is stuck.
        """
        activity, since = self.doing
        paused_until, paused_s = self._last_pause
        if since < paused_until:
            since += paused_s
        return activity, max(0.0, now - since)

    @property
    def longest_compute_s(self) -> float:
        """The script's longest recent stretch of computing, or 0 before its first step.

        Joiners compare their own first steps with this, to see if they are too slow (learners.py).

        `longest_s` remembers a slow step for long, but is 0 during the warm-up steps.
        `_recent_longest_s` fills that gap. It gets `_longest_in_step_s` at the end of each step.
        """
        return max((self.longest_s, *self._recent_longest_s))

    @property
    def section(self) -> str:
        """The name of the innermost open section, or ""."""
        sections = self._sections
        return sections[-1] if sections else ""

    def computed_ms(self) -> dict[str, int]:
        """Return the milliseconds that the script has computed, by the name of what it did."""
        # The training thread may add a name meanwhile.
        computed_s = self._computed_s.copy()
        return {name: round(seconds * 1e3) for name, seconds in computed_s.items()}
