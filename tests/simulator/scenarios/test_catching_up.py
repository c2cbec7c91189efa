"""A group that rejoins catches up, and whatever goes wrong meanwhile is its own failure."""

from typing import Any

import msgspec
import pytest

from everstep.core.lighthouse.failures.decision import RoundView, Won, count_round
from everstep.core.lighthouse.membership.donors import Donors
from everstep.core.member.follower import Follower
from everstep.core.member.replica import Replica
from everstep.core.messages import AskDonor
from everstep.core.types import Member, Phase, Quorum, QuorumId
from tests.simulator.budgets import Faults
from tests.simulator.catching_up import CatchUp, CatchUpFault
from tests.simulator.sabotage import sabotaged_learners
from tests.simulator.schedules import HEAVY, LAN, at
from tests.simulator.world import World

A_REJOIN = (at("VoteCast", "kill", nth=9, by="g1", seconds=0.05),)
TWO_REJOINS = (*A_REJOIN, at("VoteCast", "kill", nth=9, by="g2", seconds=0.05))
ANOTHER_LEAVES = (*A_REJOIN, at("StateRecovered", "drain", "g2", nth=2, by="g1"))
THE_JOINER_DIES = (*A_REJOIN, at("Checked", "kill", seconds=0.05))
THE_DONOR_DIES = (*A_REJOIN, at("Checked", "kill", "g0", seconds=0.05))
THE_DONOR_LEAVES = (*A_REJOIN, at("StateRecovered", "drain", "g0", nth=2, by="g1"))
THE_LIGHTHOUSE_DIES = (*A_REJOIN, at("Checked", "lighthouse", seconds=0.1))
SCHEDULES = {
    "two rejoins at once": TWO_REJOINS,
    "the joiner dies": THE_JOINER_DIES,
    "the donor dies": THE_DONOR_DIES,
    "the donor leaves": THE_DONOR_LEAVES,
    "another member leaves": ANOTHER_LEAVES,
    "the lighthouse dies": THE_LIGHTHOUSE_DIES,
}


def world_of(seed: int, triggers: Any, groups: int = 3, **more: Any) -> World:
    more.setdefault("faults", Faults())
    return World(
        seed, groups=groups, steps=8, climate=LAN, triggers=triggers, allows_catch_up=True, **more
    )


def logged(world: World) -> list[str]:
    lines: list[str] = []
    world.trace = lines.append
    return lines


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.soak(release=True))])
@pytest.mark.parametrize(
    "triggers",
    SCHEDULES.values(),
    ids=SCHEDULES,
)
def test_all_are_whole_in_the_end(triggers: Any, ranks: int) -> None:
    for seed in range(4 // ranks):
        world = world_of(seed, triggers, ranks=ranks)
        outcome = world.run()
        assert outcome.is_ok, str(outcome)
        assert all(it.replica.holds_state for it in world.living())


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize(
    "catch_up_fault", [it for it in CatchUpFault if it is not CatchUpFault.NONE]
)
def test_a_group_that_cannot_join_stays_out_after_three_tries(
    catch_up_fault: CatchUpFault, ranks: int
) -> None:
    """The world itself reports any step that the others lose."""
    world = world_of(0, A_REJOIN, ranks=ranks, catch_up_fault=catch_up_fault)
    lines = logged(world)
    outcome = world.run()
    assert outcome.result == "ok", str(outcome)
    assert sum("dropped out" in line for line in lines) == 3
    assert [it.replica_id for it in world.living() if it.replica.stays_out] == ["g1"]


def test_a_slow_group_becomes_whole_where_only_timeouts_end_collectives() -> None:
    """It catches up for longer than a collective may take, and none of them takes that long."""
    world = World(
        0,
        groups=3,
        steps=8,
        climate=HEAVY,
        faults=Faults(),
        triggers=A_REJOIN,
        allows_catch_up=True,
    )
    world.proactive_recovery = False
    outcome = world.run()
    assert outcome.result == "ok", str(outcome)
    assert len(world.lighthouse.rounds_opened()) == 1


def test_nothing_continues_from_a_learner_when_the_last_whole_one_dies() -> None:
    triggers = (*A_REJOIN, at("StateRecovered", "kill", "g0", nth=2, by="g1", seconds=0.05))
    worlds = [world_of(seed, triggers, groups=2) for seed in range(4)]
    # With min_replicas=2 nobody catches up.
    for world in [it for it in worlds if it.lighthouse.config.min_replicas == 1]:
        assert world.run().is_ok
        assert len({history for history, _ in world.checkers.committed}) == 2


SABOTAGES: dict[str, tuple[str, Any, dict[str, Any]]] = {
    "a learner reports the lineage": (
        "P",
        THE_DONOR_DIES,
        {"replica_type": sabotaged_learners.ReportsTheLineage},
    ),
    "a learner claims the lineage in the next quorum": (
        "P1",
        ANOTHER_LEAVES,
        {"replica_type": sabotaged_learners.ClaimsTheLineage},
    ),
    "a learner's no counts": (
        "P2",
        A_REJOIN,
        {"replica_type": sabotaged_learners.VotesAgainstTheOthers},
    ),
    "learners count for min_replicas": (
        "P1",
        A_REJOIN,
        {"replica_type": sabotaged_learners.CountsLearners},
    ),
    "the last full member leaves a learner behind": (
        "without a member that holds the state",
        THE_DONOR_LEAVES,
        {"replica_type": sabotaged_learners.LeavesOnlyLearners},
    ),
    "a learner contributes without a check": (
        "P3",
        A_REJOIN,
        {"catch_up_type": sabotaged_learners.BelievesWithoutACheck},
    ),
    "a group that cannot join tries for ever": (
        "STUCK",
        A_REJOIN,
        {"replica_type": sabotaged_learners.NeverStopsTrying},
    ),
}
CATCH_UP_FAULTS = {
    "a learner reports the lineage": CatchUpFault.WEIGHTS_STAY_WRONG,
    "a learner's no counts": CatchUpFault.SCRIPT_OBJECTS,
    "a learner contributes without a check": CatchUpFault.WEIGHTS_STAY_WRONG,
    "a group that cannot join tries for ever": CatchUpFault.DONOR_RAISES,
}


@pytest.mark.parametrize("name", SABOTAGES)
def test_a_dropped_rule_is_caught(name: str) -> None:
    expected, triggers, types = SABOTAGES[name]
    same: dict[str, Any] = {
        "groups": 3 if triggers is ANOTHER_LEAVES else 2,
        "catch_up_fault": CATCH_UP_FAULTS.get(name, CatchUpFault.NONE),
    }
    for seed in range(20):
        outcome = world_of(seed, triggers, **same, **types).run()
        if not outcome.is_ok:
            assert expected in outcome.result
            assert world_of(seed, triggers, **same).run().is_ok
            return
    pytest.fail("none of 20 seeds catches it")


@pytest.mark.parametrize(
    ("replica_type", "is_granted"),
    [(Replica, False), (sabotaged_learners.SaysThatNothingCommitted, True)],
)
def test_a_group_that_was_a_learner_is_no_proof_that_its_quorum_made_no_step(
    replica_type: type[Replica], is_granted: bool
) -> None:
    """A leaver that has voted for that quorum must not continue alone: the others may be further."""
    world = world_of(
        0, A_REJOIN, catch_up_fault=CatchUpFault.SCRIPT_OBJECTS, replica_type=replica_type
    )
    assert world.run().is_ok
    leaver, joiner, silent = (world.processes[name].replica for name in ("g0", "g1", "g2"))
    proposal = Quorum(QuorumId(1 << 20, 1), (Member(joiner.member), Member(silent.member)))
    has_voted = msgspec.structs.replace(leaver.report(), phase=Phase.VOTING, voted_for=proposal.id)
    view = RoundView(
        current=leaver.quorum,
        proposals=[proposal],
        reports={leaver.member: has_voted, joiner.member: joiner.report()},
        suspects=[silent.member],
        is_first_quorum=False,
    )
    assert isinstance(count_round(view), Won) is is_granted


@pytest.mark.parametrize("ranks", [pytest.param(1, marks=pytest.mark.soak(release=True)), 2])
def test_schedules_with_faults_of_every_kind_end_well(ranks: int) -> None:
    for seed in range(12 // ranks**2):
        outcome = World(seed, groups=2 + seed % 3, steps=8, ranks=ranks, allows_catch_up=True).run()
        assert outcome.is_ok, str(outcome)


@pytest.mark.parametrize("ranks", [1, 2])
def test_members_that_allow_it_only_after_they_have_joined_are_donors(ranks: int) -> None:
    late = {"allows_catch_up": True, "allows_within_s": 1.0}
    world = World(0, groups=3, steps=8, ranks=ranks, climate=HEAVY, faults=Faults(), **late)
    donors = []

    def ask() -> None:
        for member in world.living():
            request = AskDonor(member.replica.config.releases, replica_id="another", ranks=ranks)
            donors.append(Donors(world.lighthouse.machine._state).answer(request, world.now))

    for seconds in range(1, 100):
        world.at(seconds, ask)
    assert world.run().is_ok
    assert any(len(donor.addresses) == ranks for donor in donors)


def test_a_group_learns_that_others_hold_the_state_though_they_are_too_few_to_be_donors() -> None:
    world = World(0, groups=2, steps=8, climate=HEAVY, faults=Faults(), allows_catch_up=True)
    answers = []

    def ask() -> None:
        request = AskDonor((), min_replicas=3, replica_id="another")
        answers.append(Donors(world.lighthouse.machine._state).answer(request, world.now))

    for seconds in (1e-6, *range(1, 100)):
        world.at(seconds, ask)
    assert world.run().is_ok
    assert not any(answer.exists for answer in answers)
    assert not answers[0].has_holders
    assert any(answer.has_holders for answer in answers)


def test_a_group_keeps_its_donor_whichever_member_it_would_get_now() -> None:
    world = World(0, groups=3, steps=8, climate=HEAVY, faults=Faults(), allows_catch_up=True)
    answers = []

    def ask() -> None:
        state = world.lighthouse.machine._state
        for holder in state.connected_holders():
            name = str(holder.member)
            request = AskDonor(holder.hello.releases, replica_id="another", last_donor=name)
            # There is no donor while the members are too few to train.
            if donor := Donors(state).answer(request, world.now).name:
                answers.append((name, donor))

    for seconds in range(1, 100):
        world.at(seconds, ask)
    assert world.run().is_ok
    assert len(set(answers)) == 3
    assert all(last == named for last, named in answers)


@pytest.mark.parametrize("ranks", [1, 2])
def test_schedules_end_well_whenever_each_process_allows_it(ranks: int) -> None:
    seeds = range(12 // ranks)
    seeds_with_catch_up = set()

    class Noted(CatchUp):
        def _check(self):
            seeds_with_catch_up.add(self._world.seed)
            return super()._check()

    for seed in seeds:
        late = {"allows_within_s": 0.25 ** (seed % 6), "catch_up_type": Noted}
        outcome = world_of(seed, TWO_REJOINS, ranks=ranks, **late).run()
        assert outcome.is_ok, str(outcome)
    assert 0 < len(seeds_with_catch_up) < len(seeds), (
        "some groups catch up, and some are waited for"
    )


class GoesByTheStages(Follower):
    """It takes its group for whole as soon as the view has no stage of it."""

    def _copy_fields(self, view):
        super()._copy_fields(view)
        self.is_learner = view.lineage is not None and self.rank in view.learners


@pytest.mark.parametrize(("follower", "result"), [(Follower, "ok"), (GoesByTheStages, "P3")])
def test_no_rank_of_a_learner_claims_the_state_when_too_few_whole_groups_stay(follower, result):
    triggers = (*A_REJOIN, at("Switch", "drain", "g0", nth=2, by="g1"))
    world = world_of(0, triggers, ranks=2, follower_type=follower)
    assert world.lighthouse.config.min_replicas == 2
    outcome = world.run()
    assert result in outcome.result, outcome
