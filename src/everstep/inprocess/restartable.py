"""`everstep.restartable`: a training function that is called again, in the same processes, when it fails on any rank.

The idea is that of `inprocess.Wrapper` in NVIDIA's resiliency extension. attempts.py has the rules by which ranks
begin and end together, interrupt.py how a function is ended.
"""

import contextlib
import dataclasses
import functools
import gc
import inspect
import logging
import queue
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from datetime import timedelta
from types import TracebackType
from typing import TypeVar, cast

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore, TCPStore  # type: ignore[attr-defined]  # torch's stubs do not export them

from everstep.collectives import torch_private
from everstep.core.hangs.stacks import OURS, own_line
from everstep.core.restarts.attempts import (
    WHY_CHARS_MAX,
    Begin,
    End,
    Failed,
    Finished,
    FromRank,
    Over,
    Ready,
    StoreAt,
    Terms,
    ToRank,
)
from everstep.core.types import host_and_port, joined
from everstep.errors import ConfigError, NotRestarted
from everstep.inprocess.interrupt import CONNECT_S, Interrupted, Interrupter
from everstep.inprocess.meeting import Meeting, listen, meet
from everstep.monitor.beats import here
from everstep.monitor.error_file import is_failure
from everstep.settings.config import check_count, check_duration, own_group
from everstep.settings.worker_environment import restored_rank, set_rank

_log = logging.getLogger("everstep.restartable")
_Result = TypeVar("_Result")
_Message = TypeVar("_Message")

SPARE = -1
OBJECTS_MAX = 10_000  # as many take some milliseconds to look through
GROUPS_MAX = 1_000_000  # that an attempt makes
# the server gives a rank so much longer than the rank itself, which says more of its end
LATE_S = 5.0


@dataclasses.dataclass(frozen=True, kw_only=True)
class Attempt:
    """One call of a restartable function on this rank.

    number: 0 for the first. rank, world_size: as in RANK and WORLD_SIZE; a spare has rank -1, and does not call the
    function. first_rank: the rank that this process was started with. why: what ended the last attempt.
    error: what this rank's function has raised, for `finalize` and `health_check`.
    """

    number: int = 0
    rank: int = 0
    world_size: int = 1
    first_rank: int = 0
    why: str = ""
    error: BaseException | None = None
    atomic: Callable[[], contextlib.AbstractContextManager[None]] = dataclasses.field(
        default=contextlib.nullcontext, repr=False
    )
    """`with attempt.atomic():` the function is not ended within this block: a file is written whole, say."""


Hook = Callable[[Attempt], object]


def _nothing(_: Attempt) -> None:
    pass


@dataclasses.dataclass(frozen=True)
class restartable:  # noqa: N801  # it is used as a function
    """`@restartable()`: call the function again, on every rank, when it raises or hangs on one, or a rank is lost.

    Imports, compiled code and whatever was made before the call stay. Every rank calls the function, on the main thread
    and without a process group: each attempt makes its own, by a plain `init_process_group`. A parameter named
    `attempt` gets the `Attempt`. When all ranks have returned, each returns its own result.

    When no restart is left, the rank that failed raises what its function has raised, the others NotRestarted.
    KeyboardInterrupt, SystemExit, ConfigError and NotRestarted are no reasons to try again: that rank leaves, and the
    others go on without it.

    - `max_restarts`: attempts after the first; None: any number. `min_ranks`: an attempt waits for so many ranks.
    - `hang_timeout_s`: how long the function may go without a heartbeat (`everstep.heartbeat()`), if it sends some,
      else without returning from one call; None: for ever.
    - `end_timeout_s`: how long a function that is told to end may clean up, and what follows it may take; then its
      process ends instead. `join_timeout_s`: how long ranks wait for each other.

    Hooks get the `Attempt`.

    - `initialize`: before each call of the function. `completion`: after the last one.
    - `abort`: as soon as the function is to end, mostly on another thread: let it return.
    - `finalize`: after a call that has failed. `health_check`: after that; if it raises, this rank leaves.
    - `rank_assignment`: gets the ranks that are here, by the numbers that they were started with, and returns those
      that take part, in their new order; the same on every rank. The others are spares.
    """

    max_restarts: int | None = 10
    _: dataclasses.KW_ONLY
    min_ranks: int = 1
    hang_timeout_s: float | None = 300.0
    end_timeout_s: float = 30.0
    join_timeout_s: float = 600.0
    initialize: Hook = _nothing
    abort: Hook = _nothing
    finalize: Hook = _nothing
    health_check: Hook = _nothing
    completion: Hook = _nothing
    rank_assignment: Callable[[Sequence[int]], Sequence[int]] = tuple

    def __post_init__(self) -> None:
        if callable(self.max_restarts):
            raise ConfigError("write @everstep.restartable(), with parentheses")
        if self.max_restarts is not None:
            check_count("max_restarts", self.max_restarts, 0, 1_000_000_000)
        check_count("min_ranks", self.min_ranks, 1, 1_000_000)
        check_duration("end_timeout_s", self.end_timeout_s)
        check_duration("join_timeout_s", self.join_timeout_s)
        if self.hang_timeout_s is not None:
            check_duration("hang_timeout_s", self.hang_timeout_s)

    def __call__(self, function: Callable[..., _Result]) -> Callable[..., _Result]:
        names = [*inspect.signature(function).parameters]
        place = names.index("attempt") if "attempt" in names else None

        @functools.wraps(function)
        def call(*args: object, **kwargs: object) -> _Result:
            def once(attempt: Attempt) -> _Result:
                if place is None:
                    return function(*args, **kwargs)
                if len(args) < place:
                    return function(*args, **kwargs, attempt=attempt)
                return function(*args[:place], attempt, *args[place:], **kwargs)

            return cast(_Result, _Run(self, once).run())

        return call


class _Run:
    """One call of a restartable function, with all its attempts. `_hear` and `_call_abort` are for any thread."""

    def __init__(self, options: restartable, function: Callable[[Attempt], object]) -> None:
        self._options = options
        self._function = function
        self._group = own_group()
        self._attempt = Attempt(first_rank=self._group.rank)
        self._inbox: queue.SimpleQueue[ToRank] = queue.SimpleQueue()
        self._meeting: Meeting | None = None
        self._store: object = None
        self._store_at = ("", 0)  # for the process groups of the attempts
        self._hosts_store = False
        self._groups_met = 0  # made in this attempt with our store: the same on all ranks
        self._error: BaseException | None = None  # of this rank's function, in the last attempt
        self._ended_at = 0.0
        self._threads = set(threading.enumerate())
        self._interrupter = Interrupter(
            hang_s=options.hang_timeout_s,
            limit_s=options.end_timeout_s,
            on_failure=lambda why: self._send(Failed(why)),
            abort=self._call_abort,
        )

    def run(self) -> object:
        """None on a rank that is a spare in the last attempt."""
        if dist.is_initialized():
            raise ConfigError(
                "a restartable function makes its own process groups: call it before init_process_group"
            )
        options = self._options
        terms = Terms(
            size=self._group.size,
            min_ranks=options.min_ranks,
            join_timeout_s=options.join_timeout_s,
            end_timeout_s=options.end_timeout_s + LATE_S,
        )
        with contextlib.ExitStack() as stack:
            stack.enter_context(self._interrupter)
            self._meeting, self._store = meet(self._group, terms, self._hear)
            stack.enter_context(contextlib.closing(self._meeting))
            stack.enter_context(restored_rank())
            stack.enter_context(torch_private.meets_by(self._meet))
            stack.callback(gc.unfreeze)
            gc.freeze()
            while True:
                is_over, result = self._try()
                if is_over:
                    return result
                try:
                    self._clean_up()
                except Exception:
                    self._show_error(logging.ERROR)
                    raise

    def _try(self) -> tuple[bool, object]:
        """One attempt: whether it was the last, and what the function has returned."""
        self._send(Ready())
        begin = self._receive(Begin)
        self._explain(begin)
        result, leaves, self._error = None, None, None
        try:
            result = self._interrupter.call(functools.partial(self._take_part, begin))
        except Interrupted:
            return False, None
        except (
            BaseException
        ) as error:  # boundary: what is no failure of the attempt is raised again
            if not isinstance(error, SystemExit) or is_failure(error):
                self._send(Failed(_described(error)))
                if isinstance(error, ConfigError | NotRestarted) or not isinstance(
                    error, Exception
                ):
                    raise
                self._error = error
                return False, None
            leaves = error
        self._send(Finished())
        if isinstance(self._receive(Over, End), End):
            return False, None
        self._options.completion(self._attempt)
        if leaves is not None:
            raise leaves
        return True, result

    def _explain(self, begin: Begin) -> None:
        """Say why there is another attempt, or raise why there is none."""
        if not begin.attempt:
            return
        limit, ranks = self._options.max_restarts, self._group.size
        cause = f"rank {begin.culprit}: {begin.why}" if ranks > 1 else begin.why
        is_culprit = begin.culprit == self._group.rank
        if limit is not None and begin.attempt > limit:
            if is_culprit and self._error is not None:
                raise self._error
            raise NotRestarted(f"no restart is left of {limit}; {cause}") from self._error
        # the others' are consequences
        self._show_error(logging.ERROR if is_culprit else logging.DEBUG)
        _log.log(
            logging.WARNING if self._group.rank == begin.ranks[0] else logging.INFO,
            "restart %d%s after %.0f ms%s; %s",
            begin.attempt,
            "" if limit is None else f" of {limit}",
            (time.monotonic() - self._ended_at) * 1e3,
            f", on {len(begin.ranks)} of {ranks} ranks" if ranks > 1 else "",
            cause,
        )

    def _show_error(self, level: int) -> None:
        if self._error is not None:
            exc_info = (type(self._error), self._error, _own_traceback(self._error))
            _log.log(level, "attempt %d failed here", self._attempt.number, exc_info=exc_info)

    def _take_part(self, begin: Begin) -> object:
        options, me = self._options, self._group.rank
        order = tuple(options.rank_assignment(begin.ranks))
        if not order or len({*order}) < len(order) or not {*order} <= {*begin.ranks}:
            raise ConfigError(
                f"rank_assignment must return some of the ranks {begin.ranks}, each once; not {order}"
            )
        rank = order.index(me) if me in order else SPARE
        self._find_store(rank, len(order))
        self._attempt = Attempt(
            number=begin.attempt,
            rank=rank,
            world_size=len(order),
            first_rank=me,
            why=begin.why,
            atomic=self._interrupter.atomic,
        )
        if rank == SPARE:
            return None
        set_rank(rank, len(order))
        torch_private.number_process_groups(begin.attempt * GROUPS_MAX)
        options.initialize(self._attempt)
        return self._function(self._attempt)

    def _find_store(self, rank: int, world_size: int) -> None:
        """That of the last attempt, if its host is there: each new connection asks the DNS for names, one by one."""
        if rank == 0:
            if not self._hosts_store or not _answers(self._store):
                assert self._meeting is not None
                self._store = None
                listener = listen(self._meeting.host)
                self._store_at = self._meeting.host, listener.getsockname()[1]
                fd = listener.detach()
                self._store = TCPStore(
                    *self._store_at, is_master=True, wait_for_workers=False, master_listen_fd=fd
                )
                self._hosts_store = True
            self._send(StoreAt(joined(self._store_at)))
        store_at = host_and_port(self._receive(StoreAt).address)
        # One whose host may be lost is not asked. A spare connects when it takes part.
        if rank > 0 and (store_at != self._store_at or not _answers(self._store)):
            self._store, self._hosts_store = None, False
            self._store = TCPStore(
                *store_at, wait_for_workers=False, timeout=timedelta(seconds=CONNECT_S)
            )
            self._store_at = store_at
        self._interrupter.store_port = self._store_at[1]
        self._interrupter.world_size = world_size
        self._groups_met = 0

    def _meet(self) -> tuple[torch_private.Store, int, int]:
        """For `init_process_group`. The function may call it again after `destroy_process_group`."""
        assert isinstance(self._store, TCPStore)
        prefix = f"{self._attempt.number}/{self._groups_met}"
        self._groups_met += 1
        return PrefixStore(prefix, self._store), self._attempt.rank, self._attempt.world_size

    def _clean_up(self) -> None:
        """Nothing of the attempt is left in this process, but what the script has kept on purpose."""
        self._ended_at = time.monotonic()
        self._interrupter.settle()
        while self._interrupter.ends:
            self._interrupter.ends.pop()(self._error or Interrupted("its function has ended"))
        here.end_all()  # sections that were not closed by a `with`
        groups = torch_private.destroy_process_groups()
        error = self._error
        while error is not None:  # its frames hold the model, and what refers to the process groups
            traceback.clear_frames(error.__traceback__)
            error = error.__cause__ or error.__context__
        attempt = dataclasses.replace(self._attempt, error=self._error)
        self._options.finalize(attempt)
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            torch.cuda.synchronize()  # raises where the GPU is of no more use to this process
        _collect_garbage()
        has_own_store = bool(groups) and not self._groups_met
        # Not a daemon: it must not be at that when the interpreter ends.
        freeing = threading.Thread(target=groups.clear, name="everstep-restartable-groups")
        freeing.start()
        # the next attempt's would be at the same port, and must not be taken for this one
        if has_own_store:
            freeing.join()
        # A thread of torch's that has run Python once is listed for ever.
        users = [
            thread
            for thread in threading.enumerate()
            if not isinstance(thread, threading._DummyThread)
        ]
        left = [
            it for it in users if it not in self._threads and not it.name.startswith("everstep-")
        ]
        if left:
            self._threads.update(left)
            _log.warning(
                "threads of attempt %d still run: %s",
                attempt.number,
                ", ".join(t.name for t in left),
            )
        self._options.health_check(attempt)
        self._interrupter.finish()

    def _send(self, message: FromRank) -> None:
        assert self._meeting is not None
        self._meeting.send(message)

    def _hear(self, message: ToRank) -> None:
        """On the link's thread."""
        if isinstance(message, Begin):
            self._interrupter.renew()
        elif isinstance(message, End | Over) and message.why:
            self._interrupter.interrupt(message.why)
        self._inbox.put(message)

    def _receive(self, *kinds: type[_Message]) -> _Message:
        """The next of these; what was meant for the attempt before is passed over."""
        while True:
            message = self._inbox.get()
            if isinstance(message, Over) and message.why:
                raise NotRestarted(message.why)
            if isinstance(message, kinds):
                return message

    def _call_abort(self) -> None:
        try:
            self._options.abort(self._attempt)
        except Exception:  # boundary: the user's code; the function is ended all the same
            _log.exception("the abort hook has failed")


def _answers(store: object) -> bool:
    """Not one that the interrupter has cut off."""
    try:
        return isinstance(store, TCPStore) and store.check([]) is not None
    except RuntimeError:  # torch's DistNetworkError among them
        return False


def _collect_garbage() -> None:
    """A full collection takes 0.1 s with torch's modules, 0.2 s with its compiler's: later ones leave these out.

    Not where something keeps a tensor: both may be garbage of the next attempt, and have to be found then. Only a model
    from outside keeps its gradients, and is no object of this attempt.
    """
    gc.collect()
    if len(gc.get_objects()) > OBJECTS_MAX:
        tensors = [thing for thing in gc.get_objects() if issubclass(type(thing), torch.Tensor)]
        if len(gc.get_referrers(*tensors)) <= 1:  # the list itself
            gc.freeze()


def _own_traceback(error: BaseException) -> TracebackType | None:
    """From the script's function on."""
    trace = error.__traceback__
    while (
        trace is not None
        and trace.tb_next is not None
        and trace.tb_frame.f_code.co_filename.startswith(OURS)
    ):
        trace = trace.tb_next
    return trace


def _described(error: BaseException) -> str:
    frames = reversed(traceback.extract_tb(error.__traceback__))
    where = own_line([(frame.filename, str(frame.lineno)) for frame in frames])
    return f"{type(error).__name__}: {error}"[:WHY_CHARS_MAX] + (f" at {where}" if where else "")
