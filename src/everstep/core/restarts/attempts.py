"""Begins and ends the attempts of a restartable function on all ranks together.

Every rank says `Ready`. When all have, each is told to `Begin`. If a function raises, its rank says `Failed`; if a
rank's connection closes, the rank is lost. Either ends the attempt: the other ranks are told to `End` it, and say
`Ready` again. When every function has returned, the attempts are `Over`.

    AWAY --Ready--> READY --(all are)--> RUNNING --Finished--> FINISHED --(all are)--> Over
                      ^                     |                      |
                      +-------Ready------- ENDING <---Failed, End---+
"""

import enum

import msgspec

WHY_CHARS_MAX = 2000


class Ready(msgspec.Struct, frozen=True, tag="ready"):
    """This rank is not in its function, and can begin."""


class Failed(msgspec.Struct, frozen=True, tag="failed"):
    """Its function ended without a result."""

    why: str


class Finished(msgspec.Struct, frozen=True, tag="finished"):
    """Its function has returned."""


class StoreAt(msgspec.Struct, frozen=True, tag="store"):
    """The address (host:port) where this attempt's ranks find each other. Rank 0 sends it, and all others get it."""

    address: str


class Begin(msgspec.Struct, frozen=True, tag="begin"):
    """Call the function. `ranks` are the ranks that take part, by their original numbers.

    `why` says what ended the last attempt, and `culprit` on which rank.
    """

    attempt: int
    ranks: tuple[int, ...]
    why: str = ""
    culprit: int = -1


class End(msgspec.Struct, frozen=True, tag="end"):
    """Leave the function."""

    why: str


class Over(msgspec.Struct, frozen=True, tag="over"):
    """Every rank has finished; or the function will not be called again, and `why` says so."""

    why: str = ""


FromRank = Ready | Failed | Finished | StoreAt
ToRank = Begin | End | Over | StoreAt
Send = tuple[int, ToRank]


class _Stage(enum.Enum):
    AWAY = enum.auto()
    READY = enum.auto()
    RUNNING = enum.auto()
    FINISHED = enum.auto()
    ENDING = enum.auto()
    FAILED = enum.auto()  # as ENDING; it has said why, or is late


class Terms(msgspec.Struct, frozen=True, kw_only=True):
    """The first attempt needs `size` ranks within `join_timeout_s`; after a loss `min_ranks` are enough.

    `end_timeout_s` is the time for a rank to leave its function. If it takes longer it is `late()`, and the others go
    on without it.
    """

    size: int
    min_ranks: int = 1
    join_timeout_s: float = 600.0
    end_timeout_s: float = 60.0


class Attempts:
    """The attempts of all ranks."""

    def __init__(self, terms: Terms, now: float) -> None:
        self._terms = terms
        self._stages = dict.fromkeys(range(terms.size), _Stage.AWAY)
        self._attempt = -1
        self._why, self._culprit = "", -1
        self._join_until: float | None = now + terms.join_timeout_s
        self._end_until: float | None = None

    def next_deadline(self) -> float | None:
        return min(
            (at for at in (self._join_until, self._end_until) if at is not None), default=None
        )

    def receive(self, rank: int, message: FromRank, now: float) -> list[Send]:
        match message:
            case Ready():
                is_back = rank not in self._stages
                out = self._end(rank, "it is back", now) if is_back else []
                self._stages[rank] = _Stage.READY
                return out + self._begin(now)
            case Failed(why):
                self._stages[rank] = _Stage.FAILED
                return self._end(rank, why[:WHY_CHARS_MAX], now)
            case Finished():
                if self._stages.get(rank) is _Stage.RUNNING:
                    self._stages[rank] = _Stage.FINISHED
                return self._finish()
            case StoreAt():
                return [(other, message) for other in self._in(_Stage.RUNNING)]

    def lose(self, rank: int, now: float) -> list[Send]:
        """The rank's connection has closed."""
        stage = self._stages.pop(rank, None)
        if stage in (_Stage.RUNNING, _Stage.ENDING):
            # The others' collectives fail by its death, and may have said so before its connection closed.
            self._why = ""
            return self._end(rank, "its process ended", now) + self._begin(now)
        return self._begin(now)

    def late(self, now: float) -> list[int]:
        """Ranks that did not leave their function in time. Close their connections."""
        if self._end_until is None or now < self._end_until:
            return []
        self._end_until = None
        late = self._in(_Stage.ENDING, _Stage.FAILED)
        self._stages.update(dict.fromkeys(late, _Stage.FAILED))
        return late

    def tick(self, now: float) -> list[Send]:
        if self._join_until is None or now < self._join_until:
            return []
        self._join_until = None
        missing = self._in(_Stage.AWAY)
        who = (
            f"ranks {missing}"
            if missing
            else f"{self._terms.min_ranks - len(self._stages)} more ranks"
        )
        before = f"; before, rank {self._culprit}: {self._why}" if self._why else ""
        over = Over(f"{who} did not come within {self._terms.join_timeout_s:g} s{before}")
        return [(rank, over) for rank in self._in(_Stage.READY)]

    def _end(self, rank: int, why: str, now: float) -> list[Send]:
        if not self._why:
            self._why, self._culprit = why, rank
        if self._end_until is None:
            self._end_until = now + self._terms.end_timeout_s
        others = self._in(_Stage.RUNNING, _Stage.FINISHED)
        self._stages.update(dict.fromkeys(others, _Stage.ENDING))
        return [(other, End(f"rank {rank}: {why}")) for other in others]

    def _begin(self, now: float) -> list[Send]:
        ready = self._in(_Stage.READY)
        if not ready or len(ready) < len(self._stages):
            return []
        self._end_until = None
        if len(ready) < self._terms.min_ranks:
            self._join_until = self._join_until or now + self._terms.join_timeout_s
            return []
        self._attempt, self._join_until = self._attempt + 1, None
        begin = Begin(self._attempt, tuple(ready), self._why, self._culprit)
        self._why, self._culprit = "", -1
        self._stages.update(dict.fromkeys(ready, _Stage.RUNNING))
        return [(rank, begin) for rank in ready]

    def _finish(self) -> list[Send]:
        finished = self._in(_Stage.FINISHED)
        if len(finished) < len(self._stages):
            return []
        self._stages.clear()
        return [(rank, Over()) for rank in finished]

    def _in(self, *stages: _Stage) -> list[int]:
        return sorted(rank for rank, stage in self._stages.items() if stage in stages)
