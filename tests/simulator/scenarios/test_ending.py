"""Every script counts its own steps, as `for step in range(STEPS)` does (rules G27 and T13).

E1: a group ends with the job only if it has rejoined after a failure, and every older member of its
last step has finished after that step.

E2: a rejoined group commits no step after all older members have finished. A Goodbye can be lost
with a link or a lighthouse, so this is asked only of schedules without such faults.

E3: the first member of a step, which saves the final model, is never the one that ends that way.
"""

import dataclasses

import pytest

from everstep.core.lighthouse.lighthouse import LighthouseMachine
from everstep.core.lighthouse.state.ending import Ending
from everstep.core.member.replica import Replica
from everstep.core.member.replica_events import Leave
from everstep.core.messages import LEFT_WITHOUT_ERROR
from everstep.core.types import Quorum
from tests.simulator.budgets import CLIMATES, Faults, Trigger
from tests.simulator.checkers import Violation
from tests.simulator.process import Process
from tests.simulator.trainer import COLLECTIVE_TIMEOUT_S
from tests.simulator.world import World

STEPS = 40
SEEDS = range(6)
END_WITHIN_S = 60.0
DEATHS = Faults(kill=2, error=1, veto=1, leave=1, join=1)
ANYTHING = Faults(kill=2, link=1, stall=1, stop=1, lighthouse=1, drain=1, leave=1, join=1)


class CountsByItself(Process):
    def __init__(self, world, name, config, initial):
        super().__init__(world, name, config, initial)
        self.steps_made = 0
        self.finished_at = None
        self.is_relieved = False
        # The members of its last step that counted, in rank order.
        self.last_members = ()

    def _step_optimizer(self, lineage, units):
        super()._step_optimizer(lineage, units)
        self.steps_made += 1
        by_name = self._world.by_name
        self.last_members = tuple(by_name[name] for name, _ in units[0].batches if name in by_name)
        self._world.check_step(self)

    def _take_decisions(self):
        super()._take_decisions()
        replica = self.replica
        if self.steps_made >= STEPS and not replica.departure.has_left and replica.holds_state:
            self.finished_at = None if replica.departure.wants_to_leave else replica.lineage
            self._leave(Leave(LEFT_WITHOUT_ERROR, has_finished=True))

    def _vote(self, quorum, must_be_no):
        if not self.replica._ends_with_job:
            super()._vote(quorum, must_be_no)
            return
        _, effects = self.replica.cast_ballot(self._ballot(""))
        self._perform(effects)
        self.is_relieved = True
        self._world.check_end(self)
        self._leave(Leave("GroupDrained"))

    def leave(self):
        """A script that has reached its end cannot leave a second time."""
        if not self._is_leaving:
            super().leave()

    def _leave(self, event):
        self._perform(self.replica.receive(event, self._world.now))
        self._is_leaving = True
        self._world.left(self)

    def is_older_than(self, other):
        return self.replica.member.incarnation < other.replica.member.incarnation


class EndingWorld(World):
    def __init__(self, seed, faults, **options):
        options = {"groups": 2 + seed % 3, "steps": STEPS // 2} | options
        super().__init__(seed, faults=faults, process_type=CountsByItself, **options)
        self.receives_every_goodbye = faults is not ANYTHING and self.climate.name == "lan"

    def _job_config(self):
        return dataclasses.replace(super()._job_config(), min_replicas=1)

    def left(self, process):
        """Its link stays until its Goodbye has arrived. Its collectives may end before that."""
        self.after(self.rng.choice((0.0, 0.5)), lambda: self.leave_quorums(process, None))
        self.after(0.5, process.kill)

    @property
    def by_name(self):
        return {process.name: process for process in self._started}

    def _has_rejoined(self, process):
        first_start = next(it for it in self._started if it.replica_id == process.replica_id)
        return process is not first_start or process.replica.evictions > 0

    def check_end(self, process):
        if not self._has_rejoined(process):
            raise Violation(f"E1 {process.name} ends with the job, and has never failed")
        if not any(other.finished_at for other in self._started):
            raise Violation(f"E1 {process.name} ends with a job that nobody has finished")
        for other in process.last_members:
            continues = (
                other.is_alive
                and not other.replica.departure.has_left
                and other.replica.holds_state
            )
            is_member = process.replica.quorum.is_member(other.replica.member)
            is_older = other.is_older_than(process) and not self._has_rejoined(other)
            if continues and is_member and is_older:
                raise Violation(f"E1 {process.name} ends, and the older {other.name} continues")

    def check_step(self, process):
        replica = process.replica
        if replica.is_learner or not self.receives_every_goodbye:
            return
        before = self.checkers.parent_of(replica.lineage)
        finishers = [other for other in self._started if other.finished_at == before]
        if not finishers or not self._has_rejoined_late(process):
            return
        older = [it for it in finishers[0].last_members if it.is_older_than(process)]
        if older and process in finishers[0].last_members and set(older) <= set(finishers):
            raise Violation(f"E2 {process.name} trains on past the end, at step {replica.step}")

    def _has_rejoined_late(self, process):
        """Return whether an earlier process of its group has trained, and was killed."""
        earlier = [it for it in self._started if it.replica_id == process.replica_id]
        return any(
            it.steps_made and not it.replica.departure.has_left
            for it in earlier
            if it is not process
        )

    def _check_progress(self):
        patience_s = END_WITHIN_S * self.climate.patience
        if not self.proactive_recovery:
            # Such members wait for a collective's timeout whenever one of them fails or ends.
            patience_s += len(self._started) * COLLECTIVE_TIMEOUT_S
        self._run_until(lambda: not self.living(), self.now + patience_s)
        for process in self._started:
            was_first = process.last_members[:1] == (process,)
            ends_with_others = any(other.finished_at for other in process.last_members)
            if process.is_relieved and was_first and ends_with_others:
                raise Violation(f"E3 {process.name} was to save the final model")
        holders = [process.name for process in self.living() if process.replica.holds_state]
        return f"STUCK {holders} never end" if holders else "ok"

    def _heal(self):
        super()._heal()
        # Nobody waits for the others, since every script has its own end.
        self._goal = None


def worlds(faults, seeds, **types):
    for seed in seeds:
        world = EndingWorld(seed, faults, **types)
        yield world, world.run()


@pytest.mark.parametrize(
    "faults",
    [pytest.param(DEATHS, marks=pytest.mark.soak(release=True)), ANYTHING],
    ids=["deaths", "anything"],
)
@pytest.mark.parametrize("seeds", [SEEDS, pytest.param(range(500), marks=pytest.mark.soak)])
def test_rejoined_groups_end_with_the_older_ones_and_nobody_else_does(faults, seeds):
    relieved = 0
    for world, outcome in worlds(faults, seeds):
        assert outcome.is_ok, str(outcome)
        relieved += sum(process.is_relieved for process in world.by_name.values())
    assert relieved > 0


class TakesEveryGoodbyeForAFinish(Ending):
    def note_goodbye(self, member, *, has_finished):
        super().note_goodbye(member, has_finished=True)


class RelievesAddedGroups(Ending):
    def with_has_rejoined(self, member):
        self.note_failure(member.id.replica_id)
        return super().with_has_rejoined(member)


class RelievesNobody(Ending):
    def relieved_in(self, quorum):
        return ()


class KeepsTheOrderOfNames(Ending):
    def with_has_rejoined(self, member):
        return member

    def relieved_in(self, quorum):
        members = tuple(Ending.with_has_rejoined(self, member) for member in quorum.members)
        return super().relieved_in(Quorum(quorum.id, members))


def lighthouse_with(ending):
    class Sabotaged(LighthouseMachine):
        def start(self, now):
            self._state.ending = ending(self._state.ending.failed)
            return super().start(now)

    return {"lighthouse_type": Sabotaged}


class IgnoresItsRelief(Replica):
    _ends_with_job = False


def of_two(*triggers, **types):
    """Return the results of a few schedules in which only this happens to two groups."""
    options = {"groups": 2, "triggers": triggers, "climate": CLIMATES[0], **types}
    return (outcome.result for _, outcome in worlds(Faults(), range(3), **options))


FIRST_REJOINS = Trigger(point="VoteEnded", fault="kill", by="g0", nth=5, seconds=0.0)
OTHER_LEAVES = Trigger(point="VoteEnded", fault="leave", by="g1", nth=STEPS - 5)
ONE_IS_ADDED = Trigger(point="VoteEnded", fault="join", by="g1", nth=5)


@pytest.mark.parametrize(
    ("triggers", "types", "rule"),
    [
        ([FIRST_REJOINS, OTHER_LEAVES], lighthouse_with(TakesEveryGoodbyeForAFinish), "E1"),
        ([ONE_IS_ADDED], lighthouse_with(RelievesAddedGroups), "E1"),
        ([FIRST_REJOINS], lighthouse_with(RelievesNobody), "E2"),
        ([FIRST_REJOINS], {"replica_type": IgnoresItsRelief}, "E2"),
        ([FIRST_REJOINS], lighthouse_with(KeepsTheOrderOfNames), "E3"),
    ],
)
def test_a_machine_without_the_rule_is_caught(triggers, types, rule):
    assert next(of_two(*triggers)) == "ok"
    assert any(rule in result for result in of_two(*triggers, **types))
