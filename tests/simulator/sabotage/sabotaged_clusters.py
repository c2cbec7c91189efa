"""Raft clusters that each lack one rule. raft_clusters.py and failovers.py must catch them."""

from everstep.core.failover.job_endpoints import JobEndpoints
from everstep.core.failover.messages import YieldDecision
from everstep.core.failover.raft import Raft
from everstep.core.failover.raft_cluster import RaftCluster
from everstep.core.lighthouse.successor import Successor
from tests.simulator.failovers import Life
from tests.simulator.raft_clusters import Fleet


class VotesForAnOlderLog(Raft):
    def _is_up_to_date(self, asked):
        return True


class VotesTwice(Raft):
    def _may_vote_for(self, candidate):
        return True


class CommitsAlone(Raft):
    def _commit(self):
        self.committed = self.entry.index


class CountsHalfAsMajority(Raft):
    @property
    def _majority(self):
        return (len(self.entry.voters) + 1) // 2


class IgnoresTerms(Raft):
    """Takes the entries of a leader whose term is over."""

    def _on_append(self, sender, append, now):
        self.entry = append.entry or self.entry
        return super()._on_append(sender, append, now)


class StandsWithoutTrial(Raft):
    def _start_pre_vote(self, now):
        return (
            self._start_election(now)
            if self.me in self.entry.voters
            else super()._start_pre_vote(now)
        )


class WritesOnDuringAHandover(Raft):
    def hand_over(self, successor, now):
        out = super().hand_over(successor, now)
        self._handover = None
        return out


class DropsSilentVotersAtOnce(RaftCluster):
    """The leader makes those that answer the voters, without waiting for any commit."""

    def _change_voters(self, now, just_answered):
        answering = self._attendance.answering(now)
        current = self.raft.entry.voters
        voters = tuple(voter for voter in current if voter == self.me or voter in answering)
        if self.raft.leads and voters != current:
            return self._posts(self.raft._set_voters(voters, now))
        return super()._change_voters(now, just_answered)


class IgnoresItsNotice(RaftCluster):
    def _stop_volunteering(self, now, *, stands_in):
        if not stands_in:
            super()._stop_volunteering(now, stands_in=stands_in)


class ChecksNobody(RaftCluster):
    """The leader changes the voters by what it has heard before."""

    def _sync_with_raft(self, now):
        super()._sync_with_raft(now)
        self._attendance.is_checking = lambda now, wait_s=0.0: False
        self._attendance.plan_check = lambda now: None


class NeverStandsIn(RaftCluster):
    def _stop_volunteering(self, now, *, stands_in):
        super()._stop_volunteering(now, stands_in=False)


class ListsNoNodes(RaftCluster):
    def _revise_nodes(self, now):
        self._attendance.remove_lost(now)
        return []


class NeverGivesWay(RaftCluster):
    def _gives_way_to(self, cluster, view):
        return not self.id and super()._gives_way_to(cluster, view)


class StaysWithItsFirstContact(RaftCluster):
    def _enter(self, cluster, me, now):
        super()._enter(cluster, me, now)
        self._has_known_leader = True


class IgnoresDuplicates(RaftCluster):
    def _on_duplicate(self, message, view, now):
        return []


class BothDuplicatesDecide(RaftCluster):
    def _enter(self, cluster, me, now):
        super()._enter(cluster, me, now)
        self.duplicates.decide = lambda ours, theirs, *_: YieldDecision(
            kept=theirs, yields=ours, is_accepted=True
        )


class NeverWithdraws(RaftCluster):
    def _enter(self, cluster, me, now):
        super()._enter(cluster, me, now)
        self.duplicates.withdrawal = lambda ours, now: None


class TellsUncommittedDecisions(RaftCluster):
    def _sync_with_raft(self, now):
        super()._sync_with_raft(now)
        self.duplicates.learn(self.id, self.raft.entry.decisions, now)


class NeverHalts(Successor):
    def start(self, now):
        self._rounds.halt = lambda why, now: []
        return super().start(now)


class _EndpointsOfAnyJob(JobEndpoints):
    def is_of_this_job(self, view):
        return True


class TakesAnyJobForItsOwn(RaftCluster):
    def __init__(self, config, now, raft_type=Raft):
        super().__init__(config, now, raft_type)
        self._endpoints = _EndpointsOfAnyJob(config)


class _OwnEndpointsOnly(JobEndpoints):
    def learn_from(self, view):
        pass


class KnowsOnlyItsOwnEndpoints(RaftCluster):
    def __init__(self, config, now, raft_type=Raft):
        super().__init__(config, now, raft_type)
        self._endpoints = _OwnEndpointsOnly(config)


class KeepsIdsOverRestarts(Fleet):
    """An agent that has lost its memory counts as the voter that it was."""

    def agent_id(self, name, start):
        return name


class SendsBeforeTheCommit(Life):
    def _is_durable(self):
        return True


class BeginsWithItsOwnLastRecord(Life):
    """A successor begins from the record that it has written itself, as from a disk of its own."""

    def __init__(self, world, config, node):
        super().__init__(world, config, node)
        self.disk = getattr(node, "own_record", None)

    def _write(self, record):
        self.node.own_record = record
        super()._write(record)


class TakesOverAtOnce(Successor):
    """Without a record, it continues from the first quorum whose members are all here or gone."""

    def start(self, now):
        out = super().start(now)
        self._state.has_lost_quorums = False
        return out
