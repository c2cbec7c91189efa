"""The checkers can fail: machines that lack a rule are caught, each within so many seeds."""

import dataclasses
from typing import Any

import pytest

from everstep.core.lighthouse.lighthouse import LighthouseMachine
from everstep.core.member.follower import Follower
from everstep.core.member.leader import Leader
from everstep.core.member.replica import Replica
from tests.simulator.budgets import SLOW_TRANSFERS, Climate, Faults, Trigger
from tests.simulator.group_ends import FollowerParty, LeaderParty
from tests.simulator.offers import Transfer
from tests.simulator.process import Process
from tests.simulator.sabotage import sabotage, sabotaged_offers, sabotaged_ranks
from tests.simulator.schedules import (
    ALL_DONORS_DIE,
    DIES_AS_IT_LETS_GO,
    DIES_WHILE_RANKS_RECOVER,
    EVICTED_WHILE_DISCONNECTED,
    FAILS_AS_A_UNIT_IS_GIVEN,
    FAILS_AS_IT_REDUCES,
    FAILS_AS_IT_VOTES,
    FAILS_AS_RANKS_REDUCE,
    FIRST_SWITCH_NOT_SENT,
    GRANT_NOT_ON_DISK,
    HASTY,
    IS_DRAINED,
    LAN,
    LEAVER_LEFT_ALONE,
    LEAVER_SURVIVES_ALONE,
    MISSED_ROUND,
    NEWCOMER_WHILE_DISCONNECTED,
    ONE_DONOR_DIES,
    PROPOSAL_MISSED,
    PROPOSALS_APART,
    ROUND_FORGOTTEN,
    SLOW_DISK,
    SLOW_RESULTS,
    SLUGGISH,
    WHO_COMMITS_FIRST_DIES,
)
from tests.simulator.world import World


@dataclasses.dataclass(frozen=True, kw_only=True)
class Sabotage:
    """`seeds` from `seed` on must catch it; the same schedules are well without the sabotage."""

    replica: type[Replica] = Replica
    lighthouse: type[LighthouseMachine] = LighthouseMachine
    leader: type[Leader] = Leader
    follower: type[Follower] = Follower
    process: type[Process] = Process
    transfer: type[Transfer] = Transfer
    rank_types: tuple[type[LeaderParty], type[FollowerParty]] = (LeaderParty, FollowerParty)
    is_sharded: bool = False
    ranks: int = 1
    optimizers: int = 1
    steps: int = 10
    seed: int = 0
    seeds: int = 40
    expect: str = ""
    groups: int = 0
    climate: Climate | None = None
    faults: Faults | None = None
    triggers: tuple[Trigger, ...] = ()

    def worlds(self, **types: Any) -> Any:
        for seed in range(self.seed, self.seed + self.seeds):
            yield World(
                seed,
                groups=self.groups or 2 + seed % 4,
                steps=self.steps,
                ranks=self.ranks,
                optimizers=self.optimizers,
                climate=self.climate,
                faults=self.faults,
                triggers=self.triggers,
                is_sharded=self.is_sharded,
                **types,
            )


NOTHING = Faults()
BUSY = Faults(kill=2, join=2, link=2, veto=2, error=2, drain=1)
BROKEN_PATHS = Faults(broken_path=1)
_OFFER: dict[str, Any] = {
    "groups": 3,
    "climate": SLOW_TRANSFERS,
    "faults": NOTHING,
    "triggers": ONE_DONOR_DIES,
    "seeds": 10,
}
_OFFER_OF_RANKS: dict[str, Any] = _OFFER | {"ranks": 2, "steps": 6, "seeds": 3}
_LETS_GO: dict[str, Any] = _OFFER_OF_RANKS | {"climate": SLUGGISH, "triggers": DIES_AS_IT_LETS_GO}
_UNITS: dict[str, Any] = {
    "groups": 2,
    "steps": 8,
    "climate": SLOW_RESULTS,
    "faults": NOTHING,
    "triggers": FAILS_AS_IT_REDUCES,
}
_UNITS_OF_RANKS: dict[str, Any] = _UNITS | {"ranks": 2, "steps": 6}
CASES = {
    "a step is committed on one's own vote": Sabotage(
        replica=sabotage.CommitsOnItsOwnVote, expect="I2", seed=3
    ),
    "a proposal is adopted on MIN alone": Sabotage(
        replica=sabotage.AdoptsOnMinAlone,
        expect="never had",
        groups=2,
        climate=LAN,
        faults=NOTHING,
        triggers=PROPOSALS_APART,
    ),
    "a proposal is adopted on MAX alone": Sabotage(
        replica=sabotage.AdoptsOnMaxAlone, expect="never had", seed=23
    ),
    "results after a freeze count": Sabotage(
        replica=sabotage.TakesLateResults, faults=BUSY, climate=LAN, seed=15, seeds=400
    ),
    "a vote may change, and COMMIT is voted on again": Sabotage(
        replica=sabotage.ChangesItsVote,
        lighthouse=sabotage.ContinuesInsteadOfCommitting,
        expect="I1",
        groups=3,
        climate=LAN,
        faults=Faults(veto=40, at_points=1),
        triggers=WHO_COMMITS_FIRST_DIES,
    ),
    "joiners enter in the middle of an iteration": Sabotage(
        replica=sabotage.LetsJoinersInAtEveryStep,
        expect="I6",
        optimizers=3,
        faults=Faults(join=2, kill=1),
    ),
    "a Notice does not freeze": Sabotage(replica=sabotage.DoesNotFreeze),
    "a Hello hides that its member is frozen": Sabotage(
        replica=sabotage.HidesThatItIsUnsettled,
        expect="STUCK",
        groups=3,
        climate=HASTY,
        faults=Faults(stall_up=2),
        triggers=ROUND_FORGOTTEN,
        seeds=100,
    ),
    "nobody says Adopted": Sabotage(replica=sabotage.AdoptsInSilence, expect="STUCK"),
    "the entry names the quorum of the commit": Sabotage(
        replica=sabotage.ReducesByTheCommitQuorum, expect="I1", seeds=100
    ),
    "attempts are not told": Sabotage(
        replica=sabotage.ForgetsTheAttempt,
        faults=Faults(veto=20, error=3),
        climate=LAN,
        seed=30,
        seeds=300,
    ),
    "an aborted process group is entered again": Sabotage(
        replica=sabotage.EntersAnAbortedProcessGroupAgain, expect="others", seed=18, seeds=100
    ),
    "a vote is dropped at the freeze": Sabotage(
        replica=sabotage.DropsItsVoteWhenFrozen, expect="what cannot be", seeds=100
    ),
    "what a script was given is forgotten in the next quorum": Sabotage(
        replica=sabotage.ForgetsItsUnits, expect="F1", **_UNITS
    ),
    "nobody tells the others what its script was given": Sabotage(
        replica=sabotage.ClaimsNoUnits, expect="F1", **_UNITS
    ),
    "a script has a result before it counts": Sabotage(
        process=sabotage.GivesBeforeItIsCounted, expect="F1", seed=7, **_UNITS
    ),
    "the others continue from what every script was given": Sabotage(
        replica=sabotage.ContinuesFromTheFewest, expect="F1", seed=2, **_UNITS
    ),
    "one no ends an attempt that others have not voted on": Sabotage(
        replica=sabotage.AbortsWithoutAVote,
        lighthouse=sabotage.AbortsOnOneNo,
        expect="F3",
        **(_UNITS | {"faults": Faults(veto=30)}),
    ),
    "there is no journal": Sabotage(lighthouse=sabotage.KeepsNoJournal, expect="I10"),
    "what may be committed is aborted": Sabotage(
        lighthouse=sabotage.AbortsInsteadOfCommitting,
        expect="lost the computed step",
        groups=3,
        climate=LAN,
        faults=NOTHING,
        triggers=WHO_COMMITS_FIRST_DIES,
        seed=2,
    ),
    "a step is committed that not all have voted on": Sabotage(
        lighthouse=sabotage.CommitsInsteadOfContinuing, expect="nothing to commit"
    ),
    "an evicted member rejoins as a survivor": Sabotage(
        lighthouse=sabotage.TakesEvictedBackAsSurvivors,
        expect="what cannot be",
        groups=3,
        climate=LAN,
        faults=NOTHING,
        triggers=EVICTED_WHILE_DISCONNECTED,
    ),
    "a leaver is granted alone": Sabotage(
        lighthouse=sabotage.GrantsToLeaversAlone,
        expect="I1",
        groups=3,
        climate=LAN,
        faults=NOTHING,
        triggers=LEAVER_LEFT_ALONE,
    ),
    "a leaver is granted alone, and the others are dead": Sabotage(
        lighthouse=sabotage.GrantsToLeaversAlone,
        expect="I1",
        groups=2,
        climate=LAN,
        faults=NOTHING,
        triggers=LEAVER_SURVIVES_ALONE,
    ),
    "a proposal is sent only once": Sabotage(
        lighthouse=sabotage.SendsAProposalOnlyOnce,
        expect="STUCK",
        groups=3,
        climate=LAN,
        faults=NOTHING,
        triggers=PROPOSAL_MISSED,
    ),
    "a lost first quorum is only switched to": Sabotage(
        lighthouse=sabotage.SwitchesFirstMembersAgain,
        expect="without a member that holds the state",
        groups=5,
        climate=LAN,
        faults=NOTHING,
        triggers=FIRST_SWITCH_NOT_SENT,
    ),
    "a history begins beside one whose only member cannot be heard": Sabotage(
        lighthouse=sabotage.TakesTheUnconnectedForDead,
        expect="I1",
        groups=1,
        climate=LAN,
        faults=NOTHING,
        triggers=NEWCOMER_WHILE_DISCONNECTED,
    ),
    "nobody makes way for a broken path": Sabotage(
        lighthouse=sabotage.ToleratesBrokenPaths,
        expect="rounds for broken paths",
        climate=LAN,
        faults=BROKEN_PATHS,
    ),
    "who makes way for a broken path comes back at once": Sabotage(
        lighthouse=sabotage.FlapsOverBrokenPaths,
        expect="rounds for broken paths",
        climate=LAN,
        faults=BROKEN_PATHS,
    ),
    "Failed opens no round": Sabotage(
        lighthouse=sabotage.NeverOpensARoundForFailed, expect="STUCK"
    ),
    "a leader votes for its followers": Sabotage(
        leader=sabotaged_ranks.VotesForItsFollowers, seed=12, seeds=10, ranks=2, steps=6, groups=4
    ),
    "a leader gives a result that its followers do not hold": Sabotage(
        leader=sabotaged_ranks.ReducesForItsFollowers, expect="does not hold", ranks=2, steps=6
    ),
    "what a group's scripts were given is forgotten in the next quorum": Sabotage(
        leader=sabotaged_ranks.ForgetsItsUnits, expect="F1", **_UNITS_OF_RANKS
    ),
    "the other groups continue from what every group was given": Sabotage(
        leader=sabotaged_ranks.ContinuesFromTheFewest, expect="F1", **_UNITS_OF_RANKS
    ),
    "a rank's script has a result before it counts": Sabotage(
        rank_types=(LeaderParty, sabotaged_ranks.GivesBeforeItIsCounted),
        expect="F1",
        **_UNITS_OF_RANKS,
    ),
    "a rank's script has a result only when the next quorum has settled": Sabotage(
        rank_types=(LeaderParty, sabotaged_ranks.KeepsAResultUntilSettled),
        expect="STUCK",
        **(_UNITS_OF_RANKS | {"climate": SLUGGISH, "triggers": FAILS_AS_A_UNIT_IS_GIVEN}),
    ),
    "one no ends an attempt that other groups have not voted on": Sabotage(
        leader=sabotaged_ranks.AbortsWithoutAVote,
        lighthouse=sabotage.AbortsOnOneNo,
        expect="F3",
        **(_UNITS_OF_RANKS | {"faults": Faults(veto=30), "triggers": FAILS_AS_RANKS_REDUCE}),
    ),
    "a leader's state is its group's": Sabotage(
        leader=sabotaged_ranks.RecoversForItsFollowers, expect="R5", seeds=10, ranks=2, steps=6
    ),
    "a follower applies what the group may not get": Sabotage(
        follower=sabotaged_ranks.AppliesAtOnce,
        expect="R5",
        ranks=3,
        steps=6,
        groups=2,
        climate=LAN,
        faults=NOTHING,
        triggers=DIES_WHILE_RANKS_RECOVER,
        seeds=10,
    ),
    "a notice aborts no follower's collectives": Sabotage(
        follower=sabotaged_ranks.KeepsItsCollectives, expect="STUCK", seed=14, ranks=2, steps=6
    ),
    "donors do not pause": Sabotage(process=sabotaged_offers.DoesNotPause, expect="R2", **_OFFER),
    "a donor revokes its offer after it continued": Sabotage(
        process=sabotaged_offers.RevokesAfterwards, expect="R2", **_OFFER
    ),
    "a notice does not end the barrier": Sabotage(
        process=sabotaged_offers.NeverAbortsTheBarrier, expect="STUCK", **(_OFFER | {"groups": 4})
    ),
    "a joiner believes what it read before the look at the offer": Sabotage(
        transfer=sabotaged_offers.BelievesWithoutALook,
        expect="R3",
        **(_OFFER | {"triggers": MISSED_ROUND, "seeds": 40}),
    ),
    "a history starts from weights that are half overwritten": Sabotage(
        process=sabotaged_offers.StartsHistoryWhileTorn,
        expect="R4",
        **(_OFFER | {"triggers": ALL_DONORS_DIE}),
    ),
    "a joiner's rank lets go of the donors before the others have their parts": Sabotage(
        rank_types=(sabotaged_offers.LeaderLetsGoAtOnce, sabotaged_offers.FollowerLetsGoAtOnce),
        expect="R5",
        **_OFFER_OF_RANKS,
    ),
    "a donor's ranks do not pause": Sabotage(
        rank_types=(
            sabotaged_offers.LeaderDoesNotPause,
            sabotaged_offers.FollowerDoesNotPause,
        ),
        expect="R2",
        is_sharded=True,
        **_OFFER_OF_RANKS,
    ),
    "a donor's ranks revoke their offers after they continued": Sabotage(
        rank_types=(
            sabotaged_offers.LeaderRevokesAfterwards,
            sabotaged_offers.FollowerRevokesAfterwards,
        ),
        expect="R2",
        is_sharded=True,
        **_OFFER_OF_RANKS,
    ),
    "a joiner's rank believes what it read before the look at the offer": Sabotage(
        transfer=sabotaged_offers.BelievesWithoutALook,
        expect="R3",
        seed=1,
        **(_OFFER_OF_RANKS | {"triggers": MISSED_ROUND}),
    ),
    "a rank begins its leader's step in the quorum of later on": Sabotage(
        follower=sabotaged_ranks.BeginsInItsOwnQuorum,
        expect="another rank of its group",
        **_LETS_GO,
    ),
    "a rank settles in the next quorum before it begins its leader's step": Sabotage(
        follower=sabotaged_ranks.BeginsOnceSettled, expect="STUCK", is_sharded=True, **_LETS_GO
    ),
    "followers leave during their group's last vote": Sabotage(
        leader=sabotaged_ranks.LetsFollowersGoDuringAVote,
        expect="leave at different",
        seed=1,
        seeds=5,
        **(_UNITS_OF_RANKS | {"triggers": IS_DRAINED}),
    ),
    "an evicted group rejoins without a rank whose script has ended": Sabotage(
        leader=sabotaged_ranks.RejoinsWithoutARank,
        expect="STUCK",
        seed=1,
        seeds=3,
        groups=3,
        ranks=2,
        steps=8,
        climate=LAN,
        faults=Faults(),
        triggers=(
            # The group rejoins past its last step, and is evicted before its leader sees that.
            Trigger(point="VoteEnded", by="g1", nth=2, fault="leave"),
            Trigger(point="VoteEnded", by="g1", nth=3, fault="stop", victim="g1", seconds=6.0),
            Trigger(point="StateRecovered", by="g1", nth=4, fault="stop", victim="g1", seconds=6.0),
        ),
    ),
    "a follower ballots once a step": Sabotage(
        follower=sabotaged_ranks.BallotsOnce,
        expect="STUCK",
        seeds=4,
        **(_UNITS_OF_RANKS | {"climate": LAN, "triggers": FAILS_AS_IT_VOTES}),
    ),
}


def test_a_grant_that_the_journal_has_lost_is_learned_from_the_members() -> None:
    """It is written before it is sent; where it is not, the disk is to blame, and nobody is evicted for it."""
    for seed in range(10):
        outcome = World(
            seed,
            groups=3,
            steps=10,
            climate=SLOW_DISK,
            faults=NOTHING,
            triggers=GRANT_NOT_ON_DISK,
            lighthouse_type=sabotage.JournalsAfterwards,
        ).run()
        assert outcome.is_ok, str(outcome)


# These jobs stall, and the simulator needs long to be sure of that.
SLOW = ("a notice aborts no follower's collectives", "a proposal is sent only once")


@pytest.mark.parametrize(
    "name", [pytest.param(it, marks=pytest.mark.soak) if it in SLOW else it for it in CASES]
)
def test_a_dropped_rule_is_caught(name: str) -> None:
    case = CASES[name]
    types: dict[str, Any] = {"leader_type": case.leader, "follower_type": case.follower}
    types |= {
        "process_type": case.process,
        "transfer_type": case.transfer,
        "rank_types": case.rank_types,
    }
    for world in case.worlds(replica_type=case.replica, lighthouse_type=case.lighthouse, **types):
        outcome = world.run()
        if not outcome.is_ok:
            assert case.expect in outcome.result
            sound = dataclasses.replace(case, seed=outcome.seed, seeds=1)
            assert next(sound.worlds()).run().is_ok, "the schedule is well with the rule in place"
            return
    pytest.fail(f"none of {case.seeds} seeds catches it")
