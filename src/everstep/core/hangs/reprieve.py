"""The time that a stuck group has to wake up, after the others have gone on without it.

To go on without a group costs little, since it catches up. To kill it destroys what its script was
doing, such as an upload. So the kill comes much later (rule G7c of docs/protocol.md).

The lighthouse grants the *reprieve* with the eviction, and the group itself keeps the time. So a
hung process also ends if the lighthouse dies meanwhile, or the others finish the job.
"""

from everstep.core.messages import SCRIPT_ACTIVITIES, Heartbeat

# By default a group is killed after this factor times the limit at which it is left behind, and
# after KILL_FLOOR_S at the earliest.
KILL_FACTOR = 6.0
KILL_FLOOR_S = 60.0
# The news of a follower is a little old, so the end of a reprieve may need a second look.
CHECK_AGAIN_S = 0.25
REMEDY = "put slow work into `with manager.section(NAME):`"


def kill_limit_s(stuck_limit_s: float, given_s: float | None) -> float:
    """Return the time after which a stuck group is killed. It includes `stuck_limit_s`."""
    return max(stuck_limit_s, given_s or max(KILL_FLOOR_S, KILL_FACTOR * stuck_limit_s))


def why_killed(stood_s: float) -> str:
    return f"no progress for {stood_s:.0f} s, the limit of --stuck-kill-timeout; {REMEDY}"


class Reprieve:
    """Tells from a group's own heartbeats whether it has woken up, or must end."""

    def __init__(self, seconds: float, beat: Heartbeat, now: float) -> None:
        self._seconds = seconds
        # How long the script had stood still when the reprieve began.
        self._stood_s = beat.activity_s
        self.check_at = now + seconds

    def has_woken(self, beat: Heartbeat) -> bool:
        has_begun_other_activity = beat.activity_s < self._stood_s
        is_in_script = beat.activity in SCRIPT_ACTIVITIES
        return has_begun_other_activity or not is_in_script or bool(beat.section)

    def is_over(self, beat: Heartbeat) -> bool:
        return beat.activity_s >= self._stood_s + self._seconds

    def check_later(self, beat: Heartbeat, now: float) -> None:
        # A pause of the whole process does not count in `activity_s`, and so puts the end off.
        remaining_s = self._stood_s + self._seconds - beat.activity_s
        self.check_at = now + max(remaining_s, CHECK_AGAIN_S)
