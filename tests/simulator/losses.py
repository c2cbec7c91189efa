"""Watches what a lighthouse decides about state that living processes hold.

I8: a process is ended, or told to discard its state, only if another one holds what became of that
state, or has finished with it, or the operator has said so.

I9: no history starts while a living process holds trained state, if the lighthouse's record or
a Hello has named that process. A Hello from a quorum that the lighthouse has replaced names nobody.

I10: a joiner is let into a quorum only when the record has that quorum as the current one. And
no record is written over a newer one.

I11: no Grant lets a group continue from a state that a later quorum has trained further, if a
member of that quorum has said Hello.

All are checked at the instant of the decision, from the processes themselves and the messages. They
read nothing of the lighthouse's state machine.
"""

from typing import TYPE_CHECKING

from everstep.core.events import EventKind, Publish
from everstep.core.messages import (
    Effect,
    Grant,
    Hello,
    JournalRecord,
    Persist,
    Refused,
    Send,
    SendToNodes,
    Switch,
)
from everstep.core.rendezvous.node_messages import KillWorker
from everstep.core.types import Lineage, MemberId, QuorumId, RefusalCode, Report
from tests.simulator.checkers import Violation

if TYPE_CHECKING:
    from tests.simulator.party import Party
    from tests.simulator.world import World

TAKE_THE_STATE = (RefusalCode.EVICTED, RefusalCode.JOB_ENDED)
# The lighthouse has settled whose state counts, so earlier names mean nothing any more.
SETTLING = (EventKind.JOB_FOUNDED, EventKind.JOB_ENDED)


class LossWatch:
    """Watches one life of a lighthouse. Raises Violation."""

    def __init__(self, world: World, record: JournalRecord | None) -> None:
        self._world = world
        # A process is in here until the lighthouse learns that its link has closed.
        self.linked: dict[int, Party] = {}
        # By the lighthouse that gave the ids.
        self._named: dict[tuple[str, MemberId], None] = {}
        self._record = record
        # The quorums that this life has had on record as the current one, by lighthouse.
        self._recorded: set[tuple[str, QuorumId]] = set()
        self._refused: set[tuple[int, MemberId]] = set()
        self._said: dict[Party, Report] = {}
        if record is not None:
            for quorum in filter(None, (record.current, *record.proposals)):
                self._name(record.record_id, quorum.member_ids)

    def record_hello(self, link: int, hello: Hello) -> None:
        sender = self.linked.get(link)
        if sender is None or not hello.report.has_state:
            return
        self._said[sender] = hello.report
        quorum = sender.replica.quorum
        if quorum is None or quorum.id != hello.report.quorum_id:
            return
        if not self._has_replaced(hello.record_id, quorum.id):
            self._name(hello.record_id, quorum.member_ids)

    def _has_replaced(self, lighthouse: str, quorum_id: QuorumId) -> bool:
        """A late Hello from such a quorum names groups that are evicted, or that are on record."""
        current = self._record.current if self._record is not None else None
        has_another = current is not None and current.id != quorum_id
        return has_another and (lighthouse, quorum_id) in self._recorded

    def record_effects(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case Send(Refused(code, _, member), links) if code in TAKE_THE_STATE:
                    for link in links:
                        self._check_refusal(link, member)
                case SendToNodes(KillWorker(worker)):
                    self._check_kill_order(worker)
                case Persist(record):
                    self._check_record(record)
                    self._record = record
                    if record.current is not None:
                        self._recorded.add((record.record_id, record.current.id))
                case Send(Switch(quorum_id)):
                    current = self._record.current if self._record is not None else None
                    if current is None or current.id != quorum_id:
                        raise Violation(f"I10 joiners enter {quorum_id}, which is not on record")
                case Send(Grant(), links):
                    for survivor in filter(None, map(self.linked.get, links)):
                        self._check_grant(survivor)
                    self._named.clear()
                case Publish(event) if event.kind in SETTLING:
                    if event.kind is EventKind.JOB_FOUNDED:
                        self._check_history_start()
                    self._named.clear()

    def _name(self, lighthouse: str, members: tuple[MemberId, ...]) -> None:
        self._named |= {(lighthouse, member): None for member in members}

    def _check_record(self, record: JournalRecord) -> None:
        last = self._record
        if last is not None and (record.epoch, record.newest) < (last.epoch, last.newest):
            raise Violation(f"I10 the record of {record.newest} replaces that of {last.newest}")

    def _check_refusal(self, link: int, member: MemberId | None) -> None:
        """Only the first refusal on a link is checked. A later one cannot overtake it."""
        process = self.linked.get(link)
        if process is None or member not in (None, process.replica.member):
            return
        if (link, process.replica.member) not in self._refused:
            self._refused.add((link, process.replica.member))
            self._check_giving_way(process)

    def _check_giving_way(self, process: Party) -> None:
        if not self._has_something_to_lose(process):
            return
        lineage = process.replica.lineage
        others = [q for q in (*self._world.living(), *self.linked.values()) if q is not process]
        if not any(self._carries_on(other, lineage) for other in others):
            raise Violation(f"I8 {process.name} must discard {lineage}, which nobody carries on")

    def _check_kill_order(self, worker: str) -> None:
        """A stopped process is ended for that: its agent answers, and it does not."""
        for process in self._world.living():
            if process.name == worker and self._world.now >= process.frozen_until:
                self._check_giving_way(process)

    def _check_grant(self, survivor: Party) -> None:
        lineage, quorum = survivor.replica.lineage, survivor.replica.quorum
        if lineage is None or quorum is None:
            return
        for process, said in self._said.items():
            is_further = said.quorum_id > quorum.id and said.step > lineage.step + 1
            if not is_further or not self._world.checkers.is_ancestor(lineage, said.lineage):
                continue
            if self._has_something_to_lose(process):
                raise Violation(
                    f"I11 {survivor.name} continues from {lineage}, behind {said.lineage}"
                )

    def _check_history_start(self) -> None:
        for process in self._world.living():
            replica = process.replica
            is_named = (replica.record_id, replica.member) in self._named
            if is_named and self._has_something_to_lose(process):
                raise Violation(f"I9 a history begins while {process.name} holds {replica.lineage}")

    def _has_something_to_lose(self, process: Party) -> bool:
        replica = process.replica
        if (
            not process.is_alive
            or replica.lineage is None
            or replica.lineage.is_before_first_step
            or replica.departure.has_left
            or replica.is_learner
        ):
            return False
        if process.name in self._world.operator.discarded:
            return False
        # A group fails as a whole, even before its other ranks have noticed the death.
        if self._world.teams.has_dead_group_peer(process):
            return False
        return not any(self._carries_on(other, replica.lineage) for other in self._world.leavers)

    def _carries_on(self, other: Party, lineage: Lineage) -> bool:
        """The last step does not count: the others may have voted for it, and commit it next."""
        checkers = self._world.checkers
        held = other.replica.lineage
        if other.replica.may_have_voted_without_state or other.replica.is_learner:
            # Its word that its weights differ may still be on its way.
            held = checkers.last_held.get(other.name)
        return held is not None and checkers.is_ancestor(checkers.parent_of(lineage), held)
