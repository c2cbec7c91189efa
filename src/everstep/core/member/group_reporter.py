"""Lets the leader (rank 0) of a replica group report to the lighthouse for all the group's ranks.

A rank that is stopped or unreachable must not hide behind a healthy leader. The whole group must
then look silent to the lighthouse, as a single process would. So the leader sends heartbeats and
Hello only while it hears from every rank. And it sends Ready, its answer in a failure round, only
when every rank has aborted its collectives.

Hello introduces the group on each new connection to the lighthouse, and Welcome is the answer.
"""

import math
from collections.abc import Iterable, Mapping

import msgspec

from everstep.core.member.group_messages import RankBeat
from everstep.core.messages import (
    MODEL,
    Activity,
    Heartbeat,
    Hello,
    Ready,
    Send,
)
from everstep.core.recovery import merge_reports
from everstep.core.types import NO_ROUND, FailureRound

# A rank that is not heard for this long counts as silent. Once the lighthouse's Welcome has set a
# heartbeat interval, that interval is the limit instead.
SILENT_AFTER_S = 0.5


class GroupReporter:
    """Holds the leader's messages back while it cannot speak for every rank of the group."""

    def __init__(self, ranks: Iterable[int], now: float) -> None:
        """`ranks` are the followers."""
        # The heartbeat interval, or 0 until the Welcome. A rank not heard for this long is silent.
        self.interval_s = 0.0
        # For each follower: when it was last heard, its latest heartbeat, and the newest failure
        # round for which it has frozen.
        self.last_seen_at = dict.fromkeys(ranks, now)
        self.beats: dict[int, RankBeat] = {}
        self._frozen_round: dict[int, FailureRound] = dict.fromkeys(self.last_seen_at, NO_ROUND)
        # Whether a Ready, or a Hello, was held back and must be sent as soon as that is allowed.
        self._is_ready_pending = False
        self._is_hello_pending = False
        # When a heartbeat last showed a rank in a section.
        self._in_section_at = -math.inf

    def heartbeat(self, own: Heartbeat, now: float) -> Heartbeat:
        """Return the group's heartbeat, made from the leader's and the followers' beats.

        The heartbeat shows the activity of one rank. That rank is chosen among the busy ones, so
        the group counts as WAITING only when all its ranks are. A rank in a named section
        (stopwatch.py) is preferred. A tie goes to the rank whose activity has lasted longest.
        """
        beats: list[Heartbeat | RankBeat] = [own, *self.beats.values()]
        busy = [beat for beat in beats if beat.activity is not Activity.WAITING]
        shown = max(busy or beats, key=lambda beat: (bool(beat.section), beat.activity_s))
        activity_s = shown.activity_s
        if shown.section:
            self._in_section_at = now
        elif busy:
            # The other ranks may have waited for that section, in a collective of the script's own.
            activity_s = min(activity_s, now - self._in_section_at)
        computed_ms = {0: own.computed_ms}
        for rank, beat in self.beats.items():
            computed_ms[rank] = beat.computed_ms
        return msgspec.structs.replace(
            own,
            activity=shown.activity,
            activity_s=activity_s,
            section=shown.section,
            place=shown.place,
            longest_s=max(beat.longest_s for beat in beats),
            computed_ms=_computed_by_group(computed_ms),
            slowest_rank=_slowest_rank(computed_ms),
            recovery=merge_reports(
                [beat.recovery for beat in beats], ranks=1 + len(self.last_seen_at)
            ),
        )

    def froze(self, rank: int, round_: FailureRound) -> None:
        """Note that a rank has aborted its collectives for this failure round."""
        self._frozen_round[rank] = max(round_, self._frozen_round[rank])

    def may_send(self, effect: Send, now: float) -> bool:
        """Return whether to send this message now.

        A heartbeat that is held back is dropped. A Ready or a Hello that is held back is noted as
        pending, and `pop_due_ready` or `pop_due_hello` says when to send a new one.
        """
        match effect.message:
            case Ready(round_):
                self._is_ready_pending = not self._have_all_frozen(round_)
                return not self._is_ready_pending
            case Heartbeat():
                return not self._is_anyone_silent(now)
            case Hello():
                self._is_hello_pending = self._is_anyone_silent(now)
                # A Hello contains everything that a Ready would.
                self._is_ready_pending = False
                return not self._is_hello_pending
        return True

    def pop_due_ready(self, round_: FailureRound) -> bool:
        """Return whether a pending Ready may be sent now. If so, the caller must send one."""
        is_due = self._is_ready_pending and self._have_all_frozen(round_)
        if is_due:
            self._is_ready_pending = False
        return is_due

    def pop_due_hello(self, now: float) -> bool:
        """Return whether a pending Hello may be sent now. If so, the caller must send one."""
        is_due = self._is_hello_pending and not self._is_anyone_silent(now)
        if is_due:
            self._is_hello_pending = False
        return is_due

    def _have_all_frozen(self, round_: FailureRound) -> bool:
        return all(newest >= round_ for newest in self._frozen_round.values())

    def _is_anyone_silent(self, now: float) -> bool:
        limit = self.interval_s or SILENT_AFTER_S
        return any(now - last_seen_at > limit for last_seen_at in self.last_seen_at.values())


def _computed_by_group(by_rank: Mapping[int, Mapping[str, int]]) -> dict[str, int]:
    """Merge the ranks' computing times, by taking the maximum under each name.

    The exception is MODEL, the forward and backward pass, for which this takes the minimum. Suppose
    that rank 1 loads its data 50 ms late. Rank 0 then waits for it in a collective within that
    pass, and so counts 50 ms too much as MODEL. The shortest time has the least such waiting.
    """
    group: dict[str, int] = {}
    for computed_ms in by_rank.values():
        for name, milliseconds in computed_ms.items():
            group[name] = max(milliseconds, group.get(name, 0))
    group[MODEL] = min(computed_ms.get(MODEL, 0) for computed_ms in by_rank.values())
    return group


def _slowest_rank(by_rank: Mapping[int, Mapping[str, int]]) -> int:
    """Return the rank that spends most time outside the model, since the others wait for it."""

    def outside_model_ms(rank: int) -> int:
        return sum(by_rank[rank].values()) - by_rank[rank].get(MODEL, 0)

    return max(by_rank, key=outside_model_ms)
