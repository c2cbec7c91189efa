"""Tells whether training has got further than before, although it falls back after failures.

The agent's restart budget and the lighthouse's no-progress check use this to stop a crash loop.
"""

# A place in the training, such as (loop, epoch, step). Places compare as tuples do.
Position = tuple[int, ...]
NOWHERE: Position = ()


class Frontier:
    """The furthest places of a series of *passes*: runs that may each resume from a checkpoint.

    A pass makes progress if it gets further than all before it. It also does if it gets further
    than all passes since that record, provided that one of those reached a position. A script may
    resume by itself and count its steps from 0 again, and would otherwise never match its first,
    long pass.
    """

    def __init__(self) -> None:
        self.furthest = NOWHERE
        self._furthest_since_record = NOWHERE
        self._of_this_pass = NOWHERE
        self._has_set_record = False

    def begin_pass(self) -> None:
        if self._has_set_record:
            self._furthest_since_record = NOWHERE
        else:
            self._furthest_since_record = max(self._furthest_since_record, self._of_this_pass)
        self._of_this_pass = NOWHERE
        self._has_set_record = False

    def advances_to(self, position: Position) -> bool:
        """Note a place that the current pass has reached, and return whether that is progress."""
        if position <= self._of_this_pass:
            return False
        self._of_this_pass = position
        if position > self.furthest:
            self.furthest = position
            self._has_set_record = True
            return True
        return position > self._furthest_since_record > NOWHERE
