"""The time that a stuck group has to wake up, after the others have continued without it.

To continue without a group costs little, since it catches up. To kill it destroys what its script
was doing, such as an upload. So the kill comes much later (rule G18 of docs/internals/protocol.md).

The lighthouse grants the grace period with the eviction, and the group itself keeps the time. So a
hung process also ends if the lighthouse dies meanwhile, or the others finish the job.

A heartbeat's `activity` is what the training thread does, such as COMPUTING in the script or
WAITING for other groups. `activity_s` is the time since the thread last made progress.
"""

from everstep.core.messages import Activity, Heartbeat

# By default a group is killed after this factor times the limit at which it is evicted, and
# after KILL_FLOOR_S at the earliest. That is the time that torch gives a rank for a save.
KILL_FACTOR = 6.0
KILL_FLOOR_S = 600.0
# This floor applies instead while the other groups are fewer than `min_replicas`, and so idle.
AWAITED_KILL_FLOOR_S = 60.0
# Users write a huge number for "never", and a message cannot carry every number.
KILL_MAX_S = 1e9
# The reports of a group's other ranks lag a little, so the deadline may need a second check.
CHECK_AGAIN_S = 0.25
REMEDY = "wrap slow work in `with manager.section(NAME):`"


def kill_limit_s(
    stuck_limit_s: float, given_s: float | None, floor_s: float = KILL_FLOOR_S
) -> float:
    """Return the time after which a stuck group is killed. It includes `stuck_limit_s`.

    `stuck_limit_s` is the time until its eviction, and `given_s` is `--stuck-kill-timeout`.
    """
    wanted_s = given_s or max(floor_s, KILL_FACTOR * stuck_limit_s)
    return min(max(stuck_limit_s, wanted_s), KILL_MAX_S)


def why_killed(stood_s: float) -> str:
    return f"no progress for {stood_s:.0f} s, which is the --stuck-kill-timeout; {REMEDY}"


class GracePeriod:
    """Tells from a group's own heartbeats whether it has woken up, or must end.

    The lighthouse detects hangs only within the quorum. So a little progress does not end the
    grace period: the script may hang again at its next line, or only one of its ranks may have
    moved.
    """

    def __init__(self, seconds: float, beat: Heartbeat, now: float) -> None:
        self._at_eviction = beat
        self._limit_s = beat.activity_s + seconds
        self.check_at = now

    def has_woken(self, beat: Heartbeat) -> bool:
        """Return whether all ranks have come to wait for the job, or train in it again."""
        return beat.activity is Activity.WAITING or beat.steps > self._at_eviction.steps

    def has_moved(self, beat: Heartbeat) -> bool:
        """Return whether the script has made any progress since the eviction.

        That is enough for a group that has left the job, and so will never wait for it again.
        """
        return beat.activity_s < self._at_eviction.activity_s

    def is_over(self, beat: Heartbeat) -> bool:
        """Return whether the group has made no progress for so long that it must be killed."""
        # A section, or a validation that the script has begun since, may take longer.
        is_timed = beat.activity in (Activity.COMPUTING, self._at_eviction.activity)
        return is_timed and not beat.section and beat.activity_s >= self._limit_s

    def check_later(self, beat: Heartbeat, now: float) -> None:
        """Set `check_at`, the time at which to look at the group's heartbeat again."""
        # A pause of the whole process does not count in `activity_s`, and so puts the end off.
        remaining_s = self._limit_s - beat.activity_s
        # `has_moved` must see a new activity before that has lasted as long as the old one.
        interval_s = self._at_eviction.activity_s / 2
        self.check_at = now + max(min(remaining_s, interval_s), CHECK_AGAIN_S)
