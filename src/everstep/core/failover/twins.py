"""Decides which of two jobs with one name and endpoint goes on (rule V13 of docs/protocol.md).

New machines that do not find their job begin it a second time. Each of the two Raft clusters is
then the other's *twin*. When they meet, their leaders tell each other how far they have trained.

Only the cluster with the lower id gives the verdict, and it counts once that cluster has committed
it. So the two never both yield, even if the operator keeps both at once. Every agent passes the
verdict on, so that it also reaches a node that was cut off.

Without a verdict, both lighthouses halt their groups (core/lighthouse/split_brain/twin_halt.py).
"""

import msgspec

from everstep.core.failover.messages import Course, Twin, Verdict, View
from everstep.core.types import BoundedDict

# Both jobs halt if there is no verdict after this time. One that needs no operator comes sooner.
HALT_AFTER_S = 3.0
# A twin that is not heard for this long is forgotten: the operator may have ended it by hand.
FORGET_AFTER_S = 15.0
TWINS_MAX = 16
VERDICTS_MAX = 16


def merely_repeats(later: Course, earlier: Course) -> bool:
    """Return whether the earlier job has done all the training that the later one has done."""
    if later.script != earlier.script or later.step > earlier.step:
        return False
    # A step of more groups has more samples. Both sides count from where the later job began.
    later_batches = (later.step - later.start_step) * later.groups
    return later_batches <= (earlier.step - later.start_step) * earlier.groups


class _Sighting(msgspec.Struct):
    at: float
    # Where the twin is polled: first at its leader, if it has one.
    addresses: tuple[str, ...] = ()
    # What its leader has said last, when it did, and since when it has done so.
    twin: Twin | None = None
    told_at: float = 0.0
    told_since: float = 0.0


class Twins:
    """What one agent knows of its cluster's twins. `ours` and `theirs` are ids of clusters."""

    def __init__(self) -> None:
        self._sightings: dict[str, _Sighting] = BoundedDict(TWINS_MAX)
        # The committed verdicts on this agent's cluster.
        self.verdicts: tuple[Verdict, ...] = ()
        # The course of our own job, while this agent leads, and a connected group holds its state.
        self.course: Course | None = None

    def learn(self, ours: str, verdicts: tuple[Verdict, ...]) -> None:
        for verdict in verdicts:
            if ours in (verdict.kept, verdict.yields) and verdict not in self.verdicts:
                self.verdicts = (*self.verdicts, verdict)[-VERDICTS_MAX:]
                self._sightings.pop(verdict.yields, None)

    def has_yielded(self, cluster: str) -> bool:
        return any(verdict.yields == cluster for verdict in self.verdicts)

    def see(self, theirs: str, address: str, view: View, now: float) -> None:
        """Note the View of the twin's agent at `address`."""
        if self.has_yielded(theirs):
            return
        sighting = self._sightings[theirs] = self._sightings.get(theirs, _Sighting(now))
        sighting.at = now
        first = view.leader.address if view.leader else address
        sighting.addresses = (first, *(voter.address for voter in view.voters))
        if view.course is not None:
            if sighting.twin is None or now >= sighting.told_at + FORGET_AFTER_S:
                sighting.told_since = now
            sighting.twin = Twin(address, view.course)
            sighting.told_at = now

    def addresses(self, now: float) -> list[str]:
        """Return the addresses of the twins that were heard lately."""
        recent = (each for each in self._sightings.values() if now < each.at + FORGET_AFTER_S)
        return [address for sighting in recent for address in sighting.addresses]

    def undecided(self, now: float) -> Twin | None:
        """Return a twin for whose sake our job must halt, or None."""
        for each in self._sightings.values():
            if each.twin and each.told_since + HALT_AFTER_S <= now < each.told_at + FORGET_AFTER_S:
                return each.twin
        return None

    def judge(
        self, ours: str, theirs: str, view: View, age_s: float, written: tuple[Verdict, ...]
    ) -> Verdict | None:
        """Return the verdict that our leader is to write, or None.

        `age_s` is our cluster's age, and `written` are the verdicts in its newest entry.
        """
        if self.course is None or view.course is None or not self._is_judge(ours, theirs):
            return None
        if any(verdict.yields in (ours, theirs) for verdict in (*written, *self.verdicts)):
            return None
        for_us = Verdict(kept=ours, yields=theirs)
        for_them = Verdict(kept=theirs, yields=ours)
        if self.course.is_kept:
            return for_us
        if view.course.is_kept:
            return for_them
        if age_s > view.age_s:
            return for_us if merely_repeats(view.course, self.course) else None
        return for_them if merely_repeats(self.course, view.course) else None

    def _is_judge(self, ours: str, theirs: str) -> bool:
        return ours < theirs
