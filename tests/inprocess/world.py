"""Ranks that call one function, each a process of its own, forked from one that has imported torch."""

import logging
import os
import threading
import traceback
from collections.abc import Callable
from contextlib import ExitStack, closing
from multiprocessing.connection import Connection
from typing import Any

from tests.support.kit.forks import forks
from tests.support.ports import reserved_port
from tests.support.waiting import wait_until

DEADLINE_S = 30.0


class _Said(logging.Handler):
    def __init__(self, pipe: Connection) -> None:
        super().__init__()
        self._pipe = pipe

    def emit(self, record: logging.LogRecord) -> None:
        self._pipe.send(("log", record.getMessage()))


def _live(
    pipe: Connection,
    environment: dict[str, str],
    function: Callable[..., Any],
    arguments: dict[str, Any],
) -> None:
    """A rank's whole life."""
    os.environ.update(environment)
    logger = logging.getLogger("everstep")
    logger.addHandler(_Said(pipe))
    logger.setLevel(logging.INFO)
    try:
        pipe.send(("result", function(lambda *words: pipe.send(("said", words)), **arguments)))
    except BaseException as error:
        pipe.send(("error", "".join(traceback.format_exception(error))))
        raise


class Rank:
    """`said`, `logs`, `result` and `error` are what has come of it by now."""

    def __init__(
        self, environment: dict[str, str], function: Callable[..., Any], arguments: dict[str, Any]
    ) -> None:
        self.said: list[tuple[Any, ...]] = []
        self.logs: list[str] = []
        self.result: Any = None
        self.error = ""
        self._pipe, theirs = forks.Pipe(duplex=False)
        self.process = forks.Process(target=_live, args=(theirs, environment, function, arguments))
        self.process.start()
        theirs.close()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        with closing(self._pipe):
            while True:
                try:
                    kind, what = self._pipe.recv()
                except EOFError, ConnectionResetError:
                    return
                match kind:
                    case "said":
                        self.said.append(what)
                    case "log":
                        self.logs.append(what)
                    case "result":
                        self.result = what
                    case _:
                        self.error = what

    def end(self) -> None:
        self.process.kill()
        self.process.join()
        self._reader.join()


def one_world(size: int) -> list[dict[str, str]]:
    """The places of ranks that train together, as a launcher tells them."""
    shared = {"WORLD_SIZE": str(size), "MASTER_ADDR": "127.0.0.1"}  # the port is the World's
    return [shared | {"RANK": str(rank)} for rank in range(size)]


def replica_groups(size: int, lighthouse: str) -> list[dict[str, str]]:
    shared = {"EVERSTEP_LIGHTHOUSE": lighthouse, "NUM_REPLICA_GROUPS": str(size)}
    return [shared | {"REPLICA_GROUP_ID": str(group)} for group in range(size)]


class World:
    """`with World(one_world(4), function, key=value) as world`: every rank calls `function(say, key=value)`."""

    def __init__(
        self, places: list[dict[str, str]], function: Callable[..., Any], **arguments: Any
    ) -> None:
        self._places = places
        self._function = function
        self._arguments = arguments
        self._stack = ExitStack()
        self.ranks: list[Rank] = []

    def __enter__(self) -> World:
        port = {"MASTER_PORT": str(self._stack.enter_context(reserved_port()))}
        for place in self._places:
            rank = Rank(port | place, self._function, self._arguments)
            self._stack.callback(rank.end)
            self.ranks.append(rank)
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def until(
        self, predicate: Callable[[], object], what: str, deadline_s: float = DEADLINE_S
    ) -> None:
        try:
            wait_until(predicate, deadline_s, what=what)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.describe()}") from None

    def until_all_end(self, deadline_s: float = DEADLINE_S) -> None:
        self.until(
            lambda: not any(rank.process.is_alive() for rank in self.ranks),
            "all ranks end",
            deadline_s,
        )
        for rank in self.ranks:
            rank.end()

    def describe(self) -> str:
        return "\n".join(
            f"--- rank {number}, exit code {rank.process.exitcode}: {rank.said[-20:]} {rank.result} {rank.error}\n"
            + "\n".join(rank.logs[-20:])
            for number, rank in enumerate(self.ranks)
        )
