"""Keeps the script's place, and takes up one that has come with a state."""

from collections.abc import Callable

from everstep.engine.loop.place import Offset, Place, Tops
from everstep.engine.loop.replay import Replay, plain_values
from everstep.engine.state.live_state import LiveState


class Cursor:
    """`place` is always that of the state. In a replay, the script is not there yet."""

    def __init__(self, live_state: LiveState, unchanged: Callable[[], set[str]]) -> None:
        """`unchanged` returns the names of the parts that only a committed step changes."""
        self._live_state = live_state
        self._unchanged = unchanged
        self.place = Place()
        # The script's own progress since the top. It is `place.offset`, except in a replay.
        self.offset = self.place.offset
        self.replay: Replay | None = None
        # `place` has come with a state, and the script's loop has yet to take it up.
        self.is_place_new = False
        # Neither of those two holds, so `place` follows the script.
        self.is_with_script = True

    # ---- the script moves on

    def pass_top(self, tops: Tops) -> None:
        if self.replay is not None and self.offset != Offset():
            # The script has taken another course this time.
            self.end_replay(restores=not self.replay.repeats_steps)
        if self.is_with_script:
            self.place.tops = tops
            self.place.is_amid_step = False
            self.offset = self.place.offset = Offset()

    def pass_batch(self) -> None:
        """Note that an iteration begins without a top."""
        self.offset.batches += 1
        self.offset.reductions = 0

    def pass_step(self) -> None:
        self.offset.steps += 1
        self.offset.batches = 0
        self.offset.reductions = 0
        if self.is_with_script:
            self.place.is_amid_step = False

    def keep_values_at_top(self) -> None:
        self.place.values_at_top = plain_values(self._live_state, {"world", *self._unchanged()})

    # ---- a place comes from elsewhere

    def move_to(self, place: Place) -> None:
        self.place = place
        self.offset = place.offset
        self.replay = None
        self.is_place_new = not place.is_manned or place.call > 0
        self.is_with_script = not self.is_place_new

    def take_up(self, tops: Tops, *, has_iterations_left: bool = True) -> None:
        """Begin a replay, if a new place is beyond the top at which the script's loop begins."""
        if not self.is_place_new:
            return
        self.is_place_new = False
        place = self.place
        # Without tops, the offset counts from the job's start, and no script comes that way again.
        has_same_tops = place.tops is tops and tops is not Tops.NONE
        if has_iterations_left and has_same_tops and (place.call > 0 or place.is_past_top):
            self.replay = Replay(place, self._live_state, self._unchanged())
            self.offset = self.replay.offset
            self.replay.rewind_values()
        else:
            self.end_replay(restores=False)
            self.pass_top(tops)

    def arrive_at_top(self) -> None:
        """Note that the script has come to the batch at which the replay's goal has its top."""
        replay = self.replay
        assert replay is not None
        replay.is_before_top = False
        self.offset = replay.offset = Offset()
        if self.place.is_past_top:
            replay.restore()
        else:
            self.end_replay()

    def check_replay(self) -> None:
        """End the replay, if the script has come to its goal."""
        if self.replay is not None and self.replay.has_arrived:
            self.end_replay()

    def end_replay(self, *, restores: bool = True) -> None:
        replay, self.replay = self.replay, None
        self.offset = self.place.offset
        self.place.is_manned = True
        self.is_with_script = True
        if restores and replay is not None:
            replay.restore()
