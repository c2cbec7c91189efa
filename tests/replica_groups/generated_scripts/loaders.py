"""A stream with a state of its own. It gives the same batches in each run."""

import random

BUFFER = 3


class ShuffledStream:
    """Shuffles by a buffer, and starts over at its end."""

    def __init__(self, batches, *, saves_buffer):
        self._batches = batches
        self._saves_buffer = saves_buffer
        self._state = {"read": 0, "buffer": []}
        self._loaded = None

    def __iter__(self):
        state = self._state = self._loaded or {"read": 0, "buffer": []}
        self._loaded = None
        while state["read"] < len(self._batches) or state["buffer"]:
            while len(state["buffer"]) < BUFFER and state["read"] < len(self._batches):
                state["buffer"].append(state["read"])
                state["read"] += 1
            chosen = random.Random(state["read"]).randrange(len(state["buffer"]))
            yield self._batches[state["buffer"].pop(chosen)]

    def state_dict(self):
        state = self._loaded or self._state
        return {"read": state["read"], "buffer": list(state["buffer"]) * self._saves_buffer}

    def load_state_dict(self, state):
        self._loaded = {"read": state["read"], "buffer": list(state["buffer"])}
