"""Decides which of two jobs with one name and endpoint continues.

This is rule V13 of docs/internals/protocol.md. It runs in the agents, which elect the lighthouse's
node by Raft.

New machines that do not find their job begin it a second time. Each of the two Raft clusters is
then a duplicate of the other. When they meet, their leaders tell each other how far they have
trained (their `Course`). A cluster *yields* by dropping its state and joining the other.

The operator can choose the job that continues, with `everstep keep` (`Course.is_kept`). Otherwise
the younger cluster yields, but only if it merely repeats training that the older one has done.

A cluster yields only by a decision that it has *accepted* itself, in view of both present courses.
The two take turns, so they never both accept one. The cluster with the lower id has the first turn.
If it finds that the other should yield, it commits a decision that says so, which passes the turn.
Every agent passes committed decisions on, so that they also reach a node that was cut off.

Without a decision, both lighthouses halt their groups
(core/lighthouse/split_brain/duplicate_halt.py).
"""

import functools

import msgspec

from everstep.core.failover.messages import Course, DuplicateJob, View, YieldDecision
from everstep.core.types import BoundedDict, BoundedSet

# Both jobs halt if there is no decision after this time. One that needs no operator comes sooner.
HALT_AFTER_S = 3.0
# A duplicate that is not heard for this long is forgotten: the operator may have ended it by hand.
FORGET_AFTER_S = 15.0
# A cluster's agents need a few polls to leave it. If it still trains after this time, it withdraws
# the decision that it has accepted.
YIELD_WITHIN_S = 5.0
DUPLICATES_MAX = 16
DECISIONS_MAX = 16


def merely_repeats(later: Course, earlier: Course) -> bool:
    """Return whether the earlier job has done all the training that the later one has done.

    `command` is a digest of the script's path and arguments. `start_step` is the step of the
    checkpoint that a job began with. `groups` is its present number of groups, and `most_groups`
    the highest so far, or 0 if unknown. A job that was rolled back repeats steps on purpose.
    """
    if later.command is None or later.command != earlier.command or later.is_rolled_back:
        return False
    if not later.most_groups or not earlier.most_groups:
        return False
    if 0 < later.start_step < earlier.start_step:
        # Somebody may have chosen the older checkpoint.
        return False
    later_steps = later.step - later.start_step
    earlier_steps = earlier.step - max(earlier.start_step, later.start_step)
    # A step of more groups has more samples. A loss of groups must never make a job yield.
    has_more_batches = later_steps * later.most_groups > earlier_steps * earlier.groups
    return later_steps <= earlier_steps and not has_more_batches


def with_decision(
    decisions: tuple[YieldDecision, ...], new: YieldDecision
) -> tuple[YieldDecision, ...]:
    """Return the newest decision on each pair of clusters, of `decisions` and `new`."""
    if any(each.pair == new.pair and each.order >= new.order for each in decisions):
        return decisions
    return (*(each for each in decisions if each.pair != new.pair), new)[-DECISIONS_MAX:]


class _Sighting(msgspec.Struct):
    """What this agent has heard from one duplicate cluster."""

    # When the duplicate was last heard, and since when it is known, or known to have yielded.
    at: float
    since: float
    # Where the duplicate is polled: first at its leader, if it has one.
    addresses: tuple[str, ...] = ()
    # The latest course from its leader, when that came, and when HALT_AFTER_S began to run.
    duplicate: DuplicateJob | None = None
    told_at: float = 0.0
    told_since: float = 0.0


class DuplicateJobs:
    """What one agent knows of duplicate jobs. `ours` and `theirs` are ids of clusters."""

    def __init__(self) -> None:
        self._sightings: dict[str, _Sighting] = BoundedDict(DUPLICATES_MAX)
        # The committed decisions on this agent's cluster.
        self.decisions: tuple[YieldDecision, ...] = ()
        # The course of our own job, while this agent leads, and a connected group holds its state.
        self.course: Course | None = None
        # The duplicates for which either side has halted. Only the operator decides on those.
        self.halted_for: BoundedSet[str] = BoundedSet(DUPLICATES_MAX)
        # When this agent has learned that its own cluster yields.
        self._yields_since = 0.0

    def learn(self, ours: str, decisions: tuple[YieldDecision, ...], now: float) -> None:
        """Adopt those committed decisions that concern our cluster and are newer than ours."""
        for decision in decisions:
            revised = with_decision(self.decisions, decision)
            if ours not in decision.pair or revised == self.decisions:
                continue
            self.decisions = revised
            if decision.is_accepted and decision.yields == ours:
                self._yields_since = now
            elif decision.is_accepted and (sighting := self._sightings.get(decision.yields)):
                sighting.duplicate = None
                sighting.since = now

    def learn_halts(self, ours: str, senders_cluster: str, view: View) -> None:
        """Note the halts in this View. Every agent does so, since any may be the next leader."""
        for cluster in view.halted_for:
            if senders_cluster == ours:
                self.halted_for.add(cluster)
            elif cluster == ours:
                self.halted_for.add(senders_cluster)

    def kept_instead_of(self, cluster: str) -> str | None:
        """Return the cluster to which `cluster` has agreed to yield, or None."""
        accepted = (decision for decision in self.decisions if decision.is_accepted)
        return next((decision.kept for decision in accepted if decision.yields == cluster), None)

    def has_yielded(self, cluster: str) -> bool:
        return self.kept_instead_of(cluster) is not None

    def see(self, theirs: str, address: str, view: View, now: float) -> None:
        """Note what the duplicate's agent at `address` reports of its cluster."""
        sighting = self._sightings[theirs] = self._sightings.get(theirs, _Sighting(now, now))
        sighting.at = now
        first = view.leader.address if view.leader else address
        sighting.addresses = (first, *(voter.address for voter in view.voters))
        if view.course is not None and not self.has_yielded(theirs):
            # The time for a decision begins only when both jobs have a course.
            is_early = self.course is None and theirs not in self.halted_for
            if is_early or sighting.duplicate is None or now >= sighting.told_at + FORGET_AFTER_S:
                sighting.told_since = now
            sighting.duplicate = DuplicateJob(address, view.course)
            sighting.told_at = now

    def addresses(self, now: float) -> list[str]:
        """Return the addresses of the duplicates that were heard lately."""
        recent = (each for each in self._sightings.values() if now < each.at + FORGET_AFTER_S)
        return [address for sighting in recent for address in sighting.addresses]

    def address_to_warn_of(self, now: float) -> str:
        """Return the address of a recently heard duplicate that is not just yielding, or ""."""
        for theirs, each in self._sightings.items():
            is_yielding = self.has_yielded(theirs) and each.at < each.since + YIELD_WITHIN_S
            if now < each.at + FORGET_AFTER_S and not is_yielding:
                return each.addresses[0]
        return ""

    def undecided(self, now: float) -> DuplicateJob | None:
        """Return a duplicate for which our job must halt, or None. The halt is remembered."""
        for theirs, each in self._sightings.items():
            if (
                each.duplicate
                and each.told_since + HALT_AFTER_S <= now < each.told_at + FORGET_AFTER_S
            ):
                self.halted_for.add(theirs)
                return each.duplicate
        return None

    def decide(
        self, ours: str, theirs: str, view: View, age_s: float, written: tuple[YieldDecision, ...]
    ) -> YieldDecision | None:
        """Return the decision that our leader is to write, or None.

        `age_s` is our cluster's age, and `written` are the decisions in its newest entry.
        """
        known = functools.reduce(with_decision, written, self.decisions)
        if any(each.is_accepted and each.yields in (ours, theirs) for each in known):
            return None
        # The cluster that the last decision asks to yield has the turn. `first` stands in for that
        # decision until one is written.
        first = YieldDecision(kept=max(ours, theirs), yields=min(ours, theirs))
        last = next((each for each in known if each.pair == first.pair), first)
        if last.yields != ours:
            return None
        yields = self._who_should_yield(ours, theirs, view, age_s)
        if yields is None:
            return None
        return msgspec.structs.replace(last, is_accepted=True) if yields == ours else last.reverse()

    def _who_should_yield(self, ours: str, theirs: str, view: View, age_s: float) -> str | None:
        """Return the cluster that is to yield, or None if nothing can be decided now."""
        if self.course is None or view.course is None:
            return None
        if self.course.is_kept and view.course.is_kept:
            # The operator has chosen both jobs. Both leaders break the tie in the same way.
            return max(ours, theirs)
        if self.course.is_kept or view.course.is_kept:
            return theirs if self.course.is_kept else ours
        # Once either job has halted, only the operator decides.
        if theirs in self.halted_for:
            return None
        if age_s > view.age_s:
            return theirs if merely_repeats(view.course, self.course) else None
        return ours if merely_repeats(self.course, view.course) else None

    def withdrawal(self, ours: str, now: float) -> YieldDecision | None:
        """Return the decision that our leader must write if our job has failed to yield in time."""
        if self.course is None or now < self._yields_since + YIELD_WITHIN_S:
            return None
        accepted = (decision for decision in self.decisions if decision.is_accepted)
        return next((decision.reverse() for decision in accepted if decision.yields == ours), None)
