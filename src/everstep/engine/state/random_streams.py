"""Keeps a rank that returns from drawing the random numbers of its first life again.

Its script has set the same seed as then. One that draws its batches at random would train on the
same batches after every restart. So each generator continues as the script has set it up:

- If it began like the donor's, the ranks are meant to draw alike, and it takes the donor's state.
- Otherwise it gets a new seed.
"""

from typing import Any

import xxhash

from everstep.engine.state.generators import generators


class RandomStreams:
    """The generators of one rank."""

    def __init__(self, rank: int) -> None:
        self._rank = rank
        # A digest of each generator's state at the beginning of the loop.
        self._first: dict[str, int] = {}

    def loop_begins(self) -> None:
        self._first = {each.name: _digest(each.get_state()) for each in generators()}

    def state_dict(self) -> dict[str, object]:
        return {"first": self._first, "now": {each.name: each.get_state() for each in generators()}}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for generator in generators():
            name = generator.name
            if name not in state["first"]:
                continue
            if state["first"][name] == self._first.get(name):
                generator.set_state(state["now"][name])
            else:
                generator.seed(_digest((self._rank, state["now"][name])))


def _digest(state: object) -> int:
    """Return 32 bits, since NumPy takes no longer seed."""
    if isinstance(state, tuple):
        state = [_digest(part) for part in state]
    elif hasattr(state, "tolist"):
        state = state.tolist()
    return xxhash.xxh32_intdigest(repr(state).encode())
