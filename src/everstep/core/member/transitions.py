"""The table of transitions between the phases of a member's step, RUNNING and VOTING.

The member's state machine (replica.py) changes its phase only by calling the function `after`.
After a failure, the lighthouse's Grant says what becomes of the step: COMMIT, ABORT or CONTINUE.
Labels such as T1 name rules in docs/internals/protocol.md.
"""

import enum

from everstep.core.types import LocalProtocolError, Phase


class Transition(enum.Enum):
    """A transition between the phases of a step. Its value says when, and by which rule."""

    STATE_TAKEN = "T1, L4: a member without state enters a quorum, or has recovered the state"
    VOTE_CAST = "T6: the vote is issued, and is a promise from here on"
    COMMITTED = "T7: everybody voted ok; L2: COMMIT, or the others committed already (late commit)"
    ABORTED = "T7: somebody voted no; L2: ABORT, or the others aborted already (late abort)"
    CONTINUED = (
        "L2: CONTINUE; what the script was given stands, and so does the vote, "
        "which is cast again in the new quorum"
    )
    EVICTED = "L5: evicted from the quorum, or found to differ from it; the state counts no more"


# This table has every transition between the phases of a step. Any other one is our own bug: it
# raises LocalProtocolError and changes nothing. docs/internals/protocol.md shows the table too.
#
# The freeze that a Notice causes is not a transition. The phase stays, so that Ready can report it.
# It changes again only when the Grant is applied (L2), or when the member is evicted (L5).
TRANSITIONS: dict[tuple[Phase, Transition], Phase] = {
    (Phase.RUNNING, Transition.STATE_TAKEN): Phase.RUNNING,
    (Phase.RUNNING, Transition.VOTE_CAST): Phase.VOTING,
    (Phase.RUNNING, Transition.CONTINUED): Phase.RUNNING,
    (Phase.RUNNING, Transition.EVICTED): Phase.RUNNING,
    (Phase.VOTING, Transition.COMMITTED): Phase.RUNNING,
    (Phase.VOTING, Transition.ABORTED): Phase.RUNNING,
    (Phase.VOTING, Transition.CONTINUED): Phase.RUNNING,
    (Phase.VOTING, Transition.EVICTED): Phase.RUNNING,
}


def after(phase: Phase, transition: Transition) -> Phase:
    """Return the next phase. Raises LocalProtocolError if `phase` has no such transition."""
    try:
        return TRANSITIONS[phase, transition]
    except KeyError:
        raise LocalProtocolError(f"{transition.name} cannot happen in phase {phase.name}") from None
