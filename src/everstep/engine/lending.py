"""Lets joiners read this member's live state while this member keeps training.

A *whole* member has the state. A *partial* one is a joiner that follows the steps while it still
copies the state (core/member/partial.py).

To *lend* is to let others read the live tensors over the network. A partial member reads from one
whole member, its *donor*. There are three kinds of loan, and none of them copies the state or makes
the member pause:

    standing loan   for groups that have not joined yet; open as long as one of them reads
    loan of a pass  for partial members that fetch the state; open from a step's start to its vote
    loan of a vote  for partial members that verify their copy; open during the wait for the vote

Only the loan of a vote is sure to show one consistent state. The readers' side is in catching_up.py
and first_weights.py.
"""

import enum
from collections.abc import Mapping

import torch

from everstep.core.member.partial import Standing
from everstep.core.member.replica_events import Batch, Beginning
from everstep.core.types import QuorumId
from everstep.engine.comparison import Comparison
from everstep.engine.live_state import LiveState
from everstep.engine.presence import Presence
from everstep.engine.watched import local_values
from everstep.recovery import HttpTransport, Snapshot
from everstep.recovery.pieces import LiveSnapshot, Role, Roles


class Moment(enum.Enum):
    """The part of a step for which a state is lent."""

    PASS = "pass"
    VOTE = "vote"


def key_of(quorum_id: QuorumId, batch: Batch, moment: Moment) -> str:
    return f"{quorum_id}/{batch.step}/{batch.attempt}/{moment.value}"


def standing_key(presence: Presence) -> str:
    return f"{presence.job_id}/standing"


def roles_of(comparison: Comparison) -> Roles:
    """Map each tensor's address to its Role: which parameter it is for, and if it is a weight."""
    roles: dict[int, Role] = {}

    def note(tensor: object, role: Role) -> None:
        values = local_values(tensor) if isinstance(tensor, torch.Tensor) else None
        if values is not None:
            roles.setdefault(values.data_ptr(), role)

    for optimizer in comparison.optimizers():
        for parameter in (it for group in optimizer.param_groups for it in group["params"]):
            # The numbers only set the order in which tensors are sent, so gaps do no harm.
            number = len(roles)
            note(parameter, Role(number, is_weight=True))
            for kept in optimizer.state.get(parameter, {}).values():
                note(kept, Role(number))
    for module in comparison.modules().values():
        for parameter in module.parameters():
            note(parameter, Role(is_weight=True))
    return roles


class Lender:
    """Makes and ends the loans of one rank. Only the training thread calls it, and it never raises.

    All ranks of a group call `state_dict()` at the same points, as they do for a checkpoint.
    """

    def __init__(self, presence: Presence, state: LiveState, comparison: Comparison) -> None:
        self._presence = presence
        self._state = state
        self._comparison = comparison
        transport = presence.transport
        self._transport = transport if isinstance(transport, HttpTransport) else None
        self._standing_key = standing_key(presence)
        # Whether a group wanted the standing loan at the last vote, and whether that loan is open.
        self._is_wanted = False
        self._is_standing = False
        # The key of the open loan of a pass or of a vote, or "" if there is none.
        self._key = ""

    @property
    def is_asked(self) -> bool:
        """Whether a group that has not joined yet is connected to this rank."""
        return self._transport is not None and self._transport.is_asked_for(self._standing_key)

    def snapshot(self) -> Snapshot:
        """Return a snapshot that partial members can read in chunks, or a refusal with a reason."""
        return self._state.lend(self._in_pieces)

    def _in_pieces(self, state: Mapping[str, object]) -> Snapshot:
        return LiveSnapshot.of(state, roles_of(self._comparison))

    def step_begun(self, begun: Beginning) -> None:
        if self._is_wanted and not self._is_standing and self._transport is not None:
            self._is_standing = True
            self._transport.lend(self._standing_key, self.snapshot())
        if begun.partial:
            self._lend_to(Standing.FETCHING, begun, Moment.PASS)

    def at_vote(self, begun: Beginning) -> None:
        self._end_loan()
        self._lend_to(Standing.CHECKING, begun, Moment.VOTE)

    def step_ended(self, *, is_asked: bool) -> None:
        """End the step's loan. Call this before the optimizer steps."""
        self._end_loan()
        self._is_wanted = is_asked
        if self._is_standing and not is_asked and self._transport is not None:
            self._is_standing = False
            self._transport.withdraw(self._standing_key)

    def _lend_to(self, standing: Standing, begun: Beginning, moment: Moment) -> None:
        """Lend the state if this member is the donor of a partial member at stage `standing`.

        A `Standing` is a partial member's progress, and has nothing to do with the standing loan.
        `begun.partial` and `begun.donors` map each partial member's rank to its stage and donor.
        """
        readers = [rank for rank, said in begun.partial.items() if said is standing]
        if self._transport is None or not any(begun.donors[it] == begun.rank for it in readers):
            return
        assert begun.quorum_id is not None
        self._key = key_of(begun.quorum_id, begun.batch, moment)
        self._transport.lend(self._key, self.snapshot())

    def _end_loan(self) -> None:
        if self._key and self._transport is not None:
            self._transport.withdraw(self._key)
        self._key = ""
