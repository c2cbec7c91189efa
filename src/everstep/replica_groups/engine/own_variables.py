"""Finds the script's variables that began differently on the groups, such as a seed.

Those are a rank's own, so a group that rejoins does not take them over (found_variables.py). Its own
first values would not show which they are: its script may have loaded a later file than the others
did. So the groups compare their first values once, in the first step that they make together.
"""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from everstep.core.types import MemberId
from everstep.replica_groups.engine.loop.listeners import DecidedStep, Listener
from everstep.replica_groups.engine.participant import Participant
from everstep.replica_groups.engine.state.live_state import LiveState

Starts = dict[str, int]


class OwnVariables(Listener):
    """Has the result of that comparison, as a part of the job's state."""

    def __init__(
        self, participant: Participant, live_state: LiveState, starts: Callable[[], Starts | None]
    ) -> None:
        """`starts` returns the first fingerprint of each place, or None outside of a search."""
        self._participant = participant
        self._live_state = live_state
        self._starts = starts
        # The names of the places. This is None if the job has only ever had one group.
        self.names: frozenset[str] | None = None
        # The members of this history have made the comparison. All of them agree on this.
        self._is_compared = False
        self._gathered: list[Starts] = []

    def session_begins(self) -> None:
        self._is_compared = False

    def compare_once(self, gather: Callable[[bytes], Mapping[MemberId, bytes]]) -> None:
        """Add the comparison to the step if it is due. All members call this before each vote."""
        if self._is_compared or not self._participant.session.stepper.is_in_step:
            return
        members, _ = self._participant.members()
        if len(members) > 1 and (starts := self._starts()) is not None:
            values = gather(msgspec.msgpack.encode(starts)).values()
            # The other groups may have died in this step.
            if len(values) > 1:
                self._gathered = [msgspec.msgpack.decode(it, type=Starts) for it in set(values)]

    def step_decided(self, step: DecidedStep) -> None:
        gathered, self._gathered = self._gathered, []
        if gathered and step.result.committed:
            self._is_compared = True
            names = set[str]().union(*gathered)
            self.names = frozenset(
                name for name in names if len({it.get(name) for it in gathered}) > 1
            )

    def state_dict(self) -> dict[str, object]:
        names = None if self.names is None else sorted(self.names)
        return {"own_variables": names, "are_variables_compared": self._is_compared}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        # A group that catches up loads within a step, whose comparison it may have seen itself.
        if self._participant.session.stepper.is_in_step:
            return
        names = state.get("own_variables")
        self.names = None if names is None else frozenset(names)
        is_same_history = not self._live_state.is_from_checkpoint
        self._is_compared = is_same_history and state.get("are_variables_compared", False)
