"""Records how long a failure has paused a surviving member, and formats that for the log.

Only a member can measure that. The lighthouse sees just the failure round, which takes
milliseconds. Before it, the member may have waited seconds for a silent peer. After it, the member
builds a new process group and reduces again.
"""

import msgspec

from everstep.core.types import FailureRound, Seconds


class Pause(msgspec.Struct, frozen=True, array_like=True):
    """A member has paused for `seconds`, during one failure round or several in a row."""

    # The last round before the pause, and the last one within it.
    previous_round: FailureRound
    last_round: FailureRound
    seconds: Seconds

    def covers(self, round_id: FailureRound) -> bool:
        return self.previous_round < round_id <= self.last_round


def how_others_continued(pause_s: float | None) -> str:
    """Return the phrase about a failure's survivors. `pause_s` is None until it is measured."""
    # No step is lost, because a Grant never takes a committed step back.
    if pause_s is None:
        return "others continue, 0 steps lost"
    pause = f"{pause_s * 1e3:.0f} ms" if pause_s < 1 else f"{pause_s:.1f} s"
    return f"others went on after {pause}, 0 steps lost"


def follow_up_line(group: str, pause_s: float) -> str:
    """Return the line that adds the pause to a failure which was logged without it."""
    return f"without group {group}, {how_others_continued(pause_s)}"
