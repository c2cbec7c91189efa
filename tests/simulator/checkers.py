"""What must hold in every schedule (invariants I1 to I5 of the design), apart from the machines that they check."""

import collections
import dataclasses
import hashlib

from everstep.core.member.replica_state import ReplicaState
from everstep.core.recovery import FAN_OUT
from everstep.core.types import Lineage, MemberId, Quorum, QuorumId

Batch = tuple[str, int]  # (name of a process, number of its batch)
TORN = -1  # value and step of weights that a transfer has begun to overwrite


class Violation(Exception):
    """A schedule led to a state that the design rules out."""


@dataclasses.dataclass(frozen=True)
class Unit:
    """A final result of a step: where it was reduced, and of whose batches."""

    quorum_id: QuorumId
    batches: tuple[Batch, ...]


@dataclasses.dataclass
class Weights:
    """Stands for a model: the batches that made it, in order, as a chain of hashes."""

    value: int = 0
    step: int = 0

    def applied(self, units: tuple[Unit, ...]) -> Weights:
        digest = hashlib.blake2b(repr((self.value, units)).encode(), digest_size=8).digest()
        return Weights(int.from_bytes(digest, "big"), self.step + 1)


@dataclasses.dataclass(frozen=True)
class Memory:
    """What a process trains, as it is at one instant; `changes` counts what has changed it, a forward pass included."""

    value: int
    step: int
    changes: int


@dataclasses.dataclass
class Offer:
    """Live state that readers may believe, until it is revoked."""

    quorum_id: QuorumId
    served: Memory
    is_revoked: bool = False


@dataclasses.dataclass
class Arrived:
    """The chunks that a joiner has verified. Others may read them, until it revokes that."""

    quorum_id: QuorumId
    chunks: list[Memory]
    is_revoked: bool = False


class Checkers:
    """Fed with every change that a member makes visible. Raises Violation."""

    def __init__(self) -> None:
        self.committed: dict[tuple[str, int], bytes] = {}
        self.weights: dict[Lineage, int] = {}
        # The lighthouse has lost records, or has continued from what its members said. It may then
        # let a history fork, or begin one beside another. losses.py checks that nothing is lost.
        self.may_fork = False
        self.last_held: dict[str, Lineage] = {}
        self._parents: dict[Lineage, Lineage] = {}
        self.batch_at: dict[tuple[str, Batch], int] = {}
        # by the lineage and the attempt
        self.aborted_units: dict[tuple[Lineage, int], tuple[Unit, ...]] = {}
        # The last step of each history, in the order of their first commits; -1 while it is the newest.
        self._ends: dict[str, int] = {}
        self._members_of: dict[tuple[str, QuorumId], tuple[MemberId, ...]] = {}
        self._seen: dict[str, Quorum | None] = {}  # what was checked last
        self._fetching_from: dict[tuple[Quorum, int], set[str]] = collections.defaultdict(set)
        self._quorum_of: dict[str, QuorumId] = {}
        self._lineage_of: dict[str, Lineage] = {}

    def observe(self, process: str, replica: ReplicaState) -> None:
        """After every event of `process`: ids grow and name one membership (I5); one lineage a step (I1, I3)."""
        if replica.quorum is not self._seen.get(process):
            self._check_quorum(process, replica)
        lineage = replica.lineage
        before = self._lineage_of.pop(process, None)
        if lineage is None:
            return
        self._lineage_of[process] = lineage
        if not replica.is_learner:
            self.last_held[process] = lineage
        if before is not None and before.step + 1 == lineage.step:
            self._parents[lineage] = before
        if (
            before is not None
            and before.history == lineage.history
            and lineage.step not in (before.step, before.step + 1)
        ):
            raise Violation(f"I3 {process} jumps from step {before.step} to {lineage.step}")
        known = self.committed.setdefault((lineage.history, lineage.step), lineage.digest)
        if known != lineage.digest and not self.may_fork:
            raise Violation(
                f"I1 {process} has another lineage at step {lineage.step} of {lineage.history}"
            )

    def parent_of(self, lineage: Lineage) -> Lineage:
        """Return the lineage one step earlier; the first of a history is its own parent."""
        return self._parents.get(lineage, lineage)

    def is_ancestor(self, older: Lineage, newer: Lineage) -> bool:
        """Return whether steps lead from `older` to `newer`, or they are the same."""
        while newer.step > older.step and newer in self._parents:
            newer = self._parents[newer]
        return newer == older

    def forget_quorums(self) -> None:
        self._members_of.clear()

    def _check_quorum(self, process: str, replica: ReplicaState) -> None:
        self._seen[process] = replica.quorum
        if replica.quorum is None:
            return
        quorum_id = replica.quorum.id
        if quorum_id < self._quorum_of.get(process, quorum_id):
            raise Violation(
                f"I5 {process} goes back from quorum {self._quorum_of[process]} to {quorum_id}"
            )
        self._quorum_of[process] = quorum_id
        # A lighthouse without a journal counts from the beginning, under another identity.
        # Followers do not know it.
        issuer = (replica.record_id or replica.quorum.store) if self.may_fork else ""
        members = self._members_of.setdefault((issuer, quorum_id), replica.quorum.member_ids)
        if members != replica.quorum.member_ids:
            raise Violation(f"I5 quorum {quorum_id} is {members} and {replica.quorum.member_ids}")

    def applied(
        self, process: str, lineage: Lineage, weights: Weights, units: tuple[Unit, ...]
    ) -> None:
        """`process` applied what its script was given for a committed step: the same everywhere (I2, F2).

        The first unit says whose samples the step counts: each once (I4).

        A new history ends the one before it (I1 over histories). One step of that may still be
        committed by somebody who was disconnected: the step whose votes were complete when all
        others died.
        """
        if lineage.history not in self._ends:
            self._ends[lineage.history] = -1
            for older in list(self._ends)[:-1]:
                if self._ends[older] < 0:
                    self._ends[older] = max(
                        known.step for known in self.weights if known.history == older
                    )
        elif 0 <= self._ends[lineage.history] < lineage.step - 1 and not self.may_fork:
            raise Violation(
                f"I1 {process} commits to {lineage.history}, but {list(self._ends)[-1]} has begun"
            )
        known = self.weights.setdefault(lineage, weights.value)
        if known != weights.value:
            raise Violation(f"I2 {process} has other weights at step {lineage.step}")
        for batch in units[0].batches:
            step = self.batch_at.setdefault((lineage.history, batch), lineage.step)
            if step != lineage.step:
                raise Violation(f"I4 batch {batch} counts in steps {step} and {lineage.step}")

    def aborted(
        self, process: str, lineage: Lineage, attempt: int, units: tuple[Unit, ...]
    ) -> None:
        """Whoever leaves an attempt by an abort was given the same before (F3): a GradScaler may have looked at it."""
        known = self.aborted_units.setdefault((lineage, attempt), units)
        if known != units and not self.may_fork:
            raise Violation(f"F3 {process} was given {units} before the abort, another {known}")

    def ledger(self, process: str, replica: ReplicaState, wall_s: float, now: float) -> None:
        """Every instant of the process is on one account."""
        spent_s = replica.stopwatch.ledger.spent(now).total_ms / 1e3
        if abs(spent_s - wall_s) > 0.01:
            raise Violation(f"the ledger of {process} adds up to {spent_s:.3f} s of {wall_s:.3f} s")

    def recovered(self, process: str, lineage: Lineage, weights: Weights) -> None:
        known = self.weights.setdefault(lineage, weights.value)
        if known != weights.value:
            raise Violation(f"I2 {process} recovered other weights at step {lineage.step}")

    # ---- the offer of live state (docs/internals/recovery.md)

    def served(self, process: str, lineage: Lineage, weights: Weights) -> None:
        """A donor serves the state of the step that it committed to."""
        known = self.weights.setdefault(lineage, weights.value)
        if known != weights.value or weights.step != lineage.step:
            raise Violation(f"R1 {process} serves {weights} for step {lineage.step}")

    def fetches(self, group: str, quorum: Quorum, source: int) -> None:
        """No member is the source of many, however many join."""
        groups = self._fetching_from[quorum, source]
        groups.add(group)
        if len(groups) > FAN_OUT:
            raise Violation(f"R6 {sorted(groups)} all have one source in quorum {quorum.id}")

    def changes(self, process: str, offer: Offer | None) -> None:
        if offer is not None:
            raise Violation(f"R2 {process} changes what it has served in quorum {offer.quorum_id}")

    def believed(self, process: str, offer: Offer, seen: Memory) -> None:
        if seen != offer.served:
            raise Violation(f"R3 {process} believes {seen}, and {offer.served} was served")

    def let_go(self, process: str, quorum_id: QuorumId, *, have_all: bool) -> None:
        """A donor has met the joiners' ranks of its own rank, and continues."""
        if not have_all:
            raise Violation(
                f"R5 {process} is let go in quorum {quorum_id} before every rank has its part"
            )

    def contributes(self, process: str, weights: Weights) -> None:
        if weights.value == TORN:
            raise Violation(f"R4 {process} trains with weights that are half overwritten")
