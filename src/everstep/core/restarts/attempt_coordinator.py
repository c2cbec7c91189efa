"""Begins and ends the attempts of an `es.restartable` function on all ranks together.

After a failure the function is called again within the same processes.

Every rank sends `Ready`. When all have, each gets `Begin`. If the function raises, its rank sends
`Failed`. If a rank's connection closes, the rank is lost. Either ends the attempt: the other ranks
get `End`, leave the function, and send `Ready` again. When the function has returned on every rank,
all get `Over`.

     NEW --Ready--> READY --(all are)--> RUNNING --Finished--> FINISHED --(all are)--> Over
                      ^                     |                      |
                      +-------Ready------- ENDING <---Failed, End---+

Each attempt calls the function once. inprocess/restart_server.py carries the messages.
"""

import enum

import msgspec

WHY_CHARS_MAX = 2000
NO_RANK = -1


class Ready(msgspec.Struct, frozen=True, tag="ready"):
    """This rank is not in its function, and can begin."""


class Failed(msgspec.Struct, frozen=True, tag="failed"):
    """This rank's function has ended without a result."""

    why: str


class Finished(msgspec.Struct, frozen=True, tag="finished"):
    """This rank's function has returned."""


class StoreAt(msgspec.Struct, frozen=True, tag="store"):
    """The ranks of this attempt find each other at this store.

    Rank 0 sends this, and it is passed on to all running ranks, including rank 0.
    """

    address: str  # host:port


class Begin(msgspec.Struct, frozen=True, tag="begin"):
    """Call the function."""

    # Attempts are counted from 0.
    number: int
    # The ranks that take part, by the original numbers that they were started with.
    ranks: tuple[int, ...]
    # Why the previous attempt ended, and the rank that caused it.
    why: str = ""
    culprit: int = NO_RANK


class End(msgspec.Struct, frozen=True, tag="end"):
    """Leave the function."""

    why: str


class Over(msgspec.Struct, frozen=True, tag="over"):
    """The function will not be called again. `why` is "" if every rank has finished."""

    why: str = ""


FromRank = Ready | Failed | Finished | StoreAt
ToRank = Begin | End | Over | StoreAt
# The receiving rank, and the message.
Send = tuple[int, ToRank]


class _Stage(enum.Enum):
    """How far one rank is. The top of this file has a drawing."""

    # The rank has not sent its first Ready yet.
    NEW = enum.auto()
    READY = enum.auto()
    RUNNING = enum.auto()
    FINISHED = enum.auto()
    ENDING = enum.auto()
    # The drawing shows this stage as part of ENDING. The rank has sent Failed itself, or is being
    # dropped because it has not left its function in time. If such a rank is lost, that is a result
    # of the failure, so `lose` does not record it as the reason why the attempt ended.
    FAILED = enum.auto()


class Terms(msgspec.Struct, frozen=True, kw_only=True):
    """How many ranks an attempt needs, and how long they are waited for."""

    # The first attempt needs this many ranks. After the loss of a rank, `min_ranks` are enough.
    size: int
    min_ranks: int = 1
    # The timeout for missing ranks to join.
    join_timeout_s: float = 600.0
    # The timeout for a rank to leave its function. After it, the others continue without that rank.
    end_timeout_s: float = 60.0


class AttemptCoordinator:
    """Follows all ranks through the attempts of the function, and returns what to send to them."""

    def __init__(self, terms: Terms, now: float) -> None:
        self._terms = terms
        # The stage of each rank. A rank that is lost has no entry.
        self._stages = dict.fromkeys(range(terms.size), _Stage.NEW)
        self._attempts_begun = 0
        # The first failure in the current attempt, and the rank on which it happened.
        self._first_failure = ""
        self._culprit = NO_RANK
        self._join_deadline: float | None = now + terms.join_timeout_s
        self._end_deadline: float | None = None

    def next_deadline(self) -> float | None:
        deadlines = (self._join_deadline, self._end_deadline)
        return min((at for at in deadlines if at is not None), default=None)

    def receive(self, rank: int, message: FromRank, now: float) -> list[Send]:
        match message:
            case Ready():
                # A lost rank that rejoins ends this attempt, so that the next one includes it.
                was_lost = rank not in self._stages
                sends = self._end_attempt(rank, "it is back", now) if was_lost else []
                self._stages[rank] = _Stage.READY
                return sends + self._begin_if_all_ready(now)
            case Failed(why):
                self._stages[rank] = _Stage.FAILED
                return self._end_attempt(rank, why[:WHY_CHARS_MAX], now)
            case Finished():
                if self._stages.get(rank) is _Stage.RUNNING:
                    self._stages[rank] = _Stage.FINISHED
                return self._send_over_if_all_finished()
            case StoreAt():
                return [(other, message) for other in self._ranks_in(_Stage.RUNNING)]

    def lose(self, rank: int, now: float) -> list[Send]:
        """Continue without a rank whose connection has closed."""
        stage = self._stages.pop(rank, None)
        sends: list[Send] = []
        if stage in (_Stage.RUNNING, _Stage.ENDING):
            # The rank's death breaks the others' collectives, and their Failed may arrive before
            # its connection closes. The death is the true cause, so it replaces the recorded one.
            self._first_failure = ""
            sends += self._end_attempt(rank, "its process ended", now)
        return sends + self._begin_if_all_ready(now)

    def late(self, now: float) -> list[int]:
        """Return the ranks that did not leave their function in time, for the caller to drop."""
        if self._end_deadline is None or now < self._end_deadline:
            return []
        self._end_deadline = None
        late = self._ranks_in(_Stage.ENDING, _Stage.FAILED)
        self._set_stage(late, _Stage.FAILED)
        return late

    def tick(self, now: float) -> list[Send]:
        """Time out if the ranks that an attempt needs have not come in time."""
        if self._join_deadline is None or now < self._join_deadline:
            return []
        self._join_deadline = None
        missing = self._ranks_in(_Stage.NEW)
        lacking = self._terms.min_ranks - len(self._stages)
        who = f"ranks {missing}" if missing else f"{lacking} more ranks"
        why = f"{who} did not join within {self._terms.join_timeout_s:g} s"
        if self._first_failure:
            why += f"; earlier, rank {self._culprit}: {self._first_failure}"
        return [(rank, Over(why)) for rank in self._ranks_in(_Stage.READY)]

    def _end_attempt(self, culprit: int, why: str, now: float) -> list[Send]:
        """Send End to the ranks that have not been told yet.

        Several failures may end one attempt. The first sets the recorded cause and the deadline.
        """
        if not self._first_failure:
            self._first_failure = why
            self._culprit = culprit
        if self._end_deadline is None:
            self._end_deadline = now + self._terms.end_timeout_s
        others = self._ranks_in(_Stage.RUNNING, _Stage.FINISHED)
        self._set_stage(others, _Stage.ENDING)
        return [(other, End(f"rank {culprit}: {why}")) for other in others]

    def _begin_if_all_ready(self, now: float) -> list[Send]:
        ready = self._ranks_in(_Stage.READY)
        # `_stages` has every rank that is not lost, including those that have not yet connected.
        if not ready or len(ready) < len(self._stages):
            return []
        self._end_deadline = None
        if len(ready) < self._terms.min_ranks:
            # Too few ranks are left, so wait for lost ones to come back.
            self._join_deadline = self._join_deadline or now + self._terms.join_timeout_s
            return []
        begin = Begin(self._attempts_begun, tuple(ready), self._first_failure, self._culprit)
        self._attempts_begun += 1
        self._join_deadline = None
        self._first_failure = ""
        self._culprit = NO_RANK
        self._set_stage(ready, _Stage.RUNNING)
        return [(rank, begin) for rank in ready]

    def _send_over_if_all_finished(self) -> list[Send]:
        finished = self._ranks_in(_Stage.FINISHED)
        if len(finished) < len(self._stages):
            return []
        self._stages.clear()
        return [(rank, Over()) for rank in finished]

    def _ranks_in(self, *stages: _Stage) -> list[int]:
        return sorted(rank for rank, stage in self._stages.items() if stage in stages)

    def _set_stage(self, ranks: list[int], stage: _Stage) -> None:
        for rank in ranks:
            self._stages[rank] = stage
