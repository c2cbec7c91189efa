"""`everstep.restartable` calls a training function again when it fails on any rank.

No process is restarted. The idea comes from `inprocess.Wrapper` in NVIDIA's resiliency extension.

In this file an *attempt* is one call of the function on all ranks. A small server (meeting.py)
makes the ranks begin and end each attempt together, by the rules in core/restarts/calls.py.
interrupt.py ends a running function.

Each rank sends the server `Ready`, gets `Begin`, calls the function, and sends `Finished` or
`Failed`. The server sends `End` to end a failed attempt, and `Over` when no attempt will follow.
`Over` has an empty `why` if every rank has finished, and otherwise says what went wrong.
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

# torch's stubs do not export these.
from torch.distributed import PrefixStore, TCPStore  # type: ignore[attr-defined]

from everstep.collectives import torch_private
from everstep.core.hangs.stacks import OURS, own_line
from everstep.core.restarts.calls import (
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
from everstep.core.types import Address, host_and_port, joined
from everstep.errors import ConfigError, NotRestarted
from everstep.inprocess import leftovers
from everstep.inprocess.connections import STORE_CONNECT_TIMEOUT_S
from everstep.inprocess.interrupt import Interrupted, Interrupter
from everstep.inprocess.meeting import Meeting, listen, meet
from everstep.monitor.beats import here
from everstep.monitor.error_file import is_failure
from everstep.settings.checks import check_count, check_duration
from everstep.settings.config import own_group
from everstep.settings.worker_environment import restored_rank, set_rank

_log = logging.getLogger("everstep.restartable")
_Result = TypeVar("_Result")
_Message = TypeVar("_Message")

# This is the rank of a process that takes no part in an attempt.
SPARE = -1
# torch numbers its process groups, and the ranks publish their addresses in the store under the
# group's number. If an attempt reused a number, its ranks could read an earlier attempt's
# addresses. So attempt n numbers its groups from n * GROUPS_PER_ATTEMPT_MAX on.
GROUPS_PER_ATTEMPT_MAX = 1_000_000
# The server's timeout for ending the function is this much longer than the rank's own timeout. The
# rank's timeout should expire first, because the rank can report more about the cause.
SERVER_GRACE_S = 5.0


@dataclasses.dataclass(frozen=True, kw_only=True)
class Attempt:
    """One call of a restartable function on this rank.

    - `number` counts the attempts from 0.
    - `rank` and `world_size` are the values of RANK and WORLD_SIZE. A *spare*, a process that
      `rank_assignment` has left out, has rank -1 and does not call the function.
    - `first_rank` is the rank that this process was started with.
    - `why` says what ended the previous attempt.
    - `error` is what this rank's function has raised. It is set for `finalize` and `health_check`.
    - `with attempt.atomic():` puts off any interruption until the block ends, so that a file is
      written completely, for example.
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


Hook = Callable[[Attempt], object]


def _nothing(_: Attempt) -> None:
    pass


@dataclasses.dataclass(frozen=True)
class restartable:  # noqa: N801  # used like a function
    """`@restartable()` calls the function again on every rank when it fails on one.

    Each call is an *attempt*. It fails if the function raises or hangs, or if a rank is lost. The
    processes live on, and keep their imports, compiled code and all objects from before the call.

    Call the function on every rank, on the main thread, and before any process group exists. The
    function makes its own, with a plain `init_process_group`. If it has a parameter named
    `attempt`, that gets the `Attempt`. Each rank gets its own result once the function has returned
    on all ranks.

    When no restart is left, the rank that failed raises what its function has raised, and the
    others raise NotRestarted. A rank whose function raises KeyboardInterrupt, SystemExit,
    ConfigError or NotRestarted does not try again: it leaves, and the others go on without it.

    - `max_restarts`: how many attempts may follow the first. None means any number.
    - `min_ranks`: an attempt waits until at least this many ranks are there.
    - `hang_timeout_s`: how long the function may go without a heartbeat (`everstep.heartbeat()`).
      If the function never sends one, this is how long it may be blocked in one call, such as a
      collective or a `sleep`. None means no limit.
    - `end_timeout_s`: how long an interrupted function may take to end. The clean-up after it, with
      `finalize` and `health_check`, gets as long again. If either takes longer, the process exits.
    - `join_timeout_s`: how long ranks wait for each other.
    - `rank_assignment`: a function that chooses the ranks of an attempt. It gets the original
      numbers of the ranks that are present, and returns those that take part, in their new order.
      The rest are *spares*, and wait. It must return the same on every rank.

    These hooks get the `Attempt`:

    - `initialize` runs before each call of the function.
    - `completion` runs once, when the function has returned on all ranks.
    - `abort` runs as soon as an attempt has failed, usually on another thread. It must not hang.
    - `finalize` runs after a call that has failed.
    - `health_check` runs after `finalize`. If it raises, this rank leaves.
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
        names = list(inspect.signature(function).parameters)
        position = names.index("attempt") if "attempt" in names else None

        @functools.wraps(function)
        def call(*args: object, **kwargs: object) -> _Result:
            def call_once(attempt: Attempt) -> _Result:
                # Pass `attempt` by keyword, unless the script's positional arguments reach its
                # place. For `def f(a, attempt, b)`, the call `f(1, 2)` becomes `f(1, attempt, 2)`.
                if position is None:
                    return function(*args, **kwargs)
                if len(args) < position:
                    return function(*args, **kwargs, attempt=attempt)
                return function(*args[:position], attempt, *args[position:], **kwargs)

            return cast(_Result, _Run(self, call_once).run())

        return call


class _Run:
    """One invocation of a restartable function by the script, with all its attempts.

    Only `_send`, `_on_message` and `_call_abort` may run on another thread than the main one.
    """

    def __init__(self, options: restartable, function: Callable[[Attempt], object]) -> None:
        self._options = options
        self._function = function
        # This holds the RANK and WORLD_SIZE that the process was started with.
        self._group = own_group()
        self._attempt = Attempt(first_rank=self._group.rank)
        self._inbox: queue.SimpleQueue[ToRank] = queue.SimpleQueue()
        self._meeting: Meeting | None = None

        # The TCPStore from which the attempts create their process groups. Before the first
        # attempt, this field keeps the launcher's store alive instead. Slower ranks may still have
        # to read the server's port from the launcher's store.
        self._store: object = None
        self._store_address: Address = ("", 0)
        self._hosts_store = False
        # How often `init_process_group` has used that store in this attempt. The count is the same
        # on all ranks.
        self._init_process_group_calls = 0

        # What this rank's function raised in the last attempt, and when that attempt ended.
        self._error: BaseException | None = None
        self._ended_at = time.monotonic()
        # `_warn_of_threads` skips these: they existed before the call, or were reported already.
        self._known_threads = set(threading.enumerate())
        self._interrupter = Interrupter(
            hang_timeout_s=options.hang_timeout_s,
            end_timeout_s=options.end_timeout_s,
            on_failure=lambda why: self._send(Failed(why)),
            abort=self._call_abort,
        )

    def run(self) -> object:
        """Make attempts until one succeeds. Return the function's result, or None on a spare."""
        if dist.is_initialized():
            raise ConfigError(
                "a restartable function makes its own process groups: "
                "call it before init_process_group"
            )
        options = self._options
        terms = Terms(
            size=self._group.size,
            min_ranks=options.min_ranks,
            join_timeout_s=options.join_timeout_s,
            end_timeout_s=options.end_timeout_s + SERVER_GRACE_S,
        )
        with contextlib.ExitStack() as stack:
            stack.enter_context(self._interrupter)
            self._meeting, self._store = meet(self._group, terms, self._on_message)
            stack.enter_context(contextlib.closing(self._meeting))
            # Each attempt sets RANK and WORLD_SIZE. This restores them at the end.
            stack.enter_context(restored_rank())
            # This makes a plain `init_process_group()` use the attempt's store.
            stack.enter_context(
                torch_private.override_env_rendezvous(self._store_for_process_group)
            )
            # Freeze all existing objects, so that garbage collections between attempts skip them.
            stack.callback(gc.unfreeze)
            gc.freeze()
            while True:
                was_last, result = self._make_attempt()
                if was_last:
                    return result
                try:
                    self._clean_up()
                except Exception:
                    # Log what the function has raised, since no next attempt will log it.
                    self._log_error(logging.ERROR)
                    raise

    def _make_attempt(self) -> tuple[bool, object]:
        """Make one attempt. Return whether it was the last, and what the function has returned."""
        self._send(Ready())
        begin = self._receive(Begin)
        self._explain_restart(begin)
        self._error = None
        result = None
        clean_exit = None
        try:
            result = self._interrupter.call(functools.partial(self._take_part, begin))
        except Interrupted:
            # No `Failed` is sent here. Either the server has ended the attempt itself, or the
            # interrupter has reported the cause through `on_failure`.
            return False, None
        except BaseException as error:
            # This is the boundary to the script's code. `sys.exit(0)` counts as a return, and is
            # raised again when all ranks have finished.
            if is_failure(error):
                self._send(Failed(_describe(error)))
                if not _is_worth_a_restart(error):
                    raise
                self._error = error
                return False, None
            clean_exit = error
        self._send(Finished())
        has_failed_elsewhere = isinstance(self._receive(Over, End), End)
        if has_failed_elsewhere:
            return False, None
        self._options.completion(self._attempt)
        if clean_exit is not None:
            raise clean_exit
        return True, result

    def _explain_restart(self, begin: Begin) -> None:
        """Log why there is another attempt, or raise if no restart is left."""
        if begin.number == 0:
            return
        limit = self._options.max_restarts
        ranks = self._group.size
        cause = f"rank {begin.culprit}: {begin.why}" if ranks > 1 else begin.why
        # The culprit is the rank whose failure ended the attempt. Other errors are consequences.
        is_culprit = begin.culprit == self._group.rank
        if limit is not None and begin.number > limit:
            if is_culprit and self._error is not None:
                raise self._error
            raise NotRestarted(f"no restart is left of {limit}; {cause}") from self._error
        self._log_error(logging.ERROR if is_culprit else logging.DEBUG)
        logs_for_all = self._group.rank == begin.ranks[0]
        _log.log(
            logging.WARNING if logs_for_all else logging.INFO,
            "restart %d%s after %.0f ms%s; %s",
            begin.number,
            "" if limit is None else f" of {limit}",
            (time.monotonic() - self._ended_at) * 1e3,
            f", on {len(begin.ranks)} of {ranks} ranks" if ranks > 1 else "",
            cause,
        )

    def _log_error(self, level: int) -> None:
        if self._error is not None:
            exc_info = (type(self._error), self._error, _scripts_traceback(self._error))
            _log.log(level, "attempt %d failed here", self._attempt.number, exc_info=exc_info)

    def _take_part(self, begin: Begin) -> object:
        """Set up this rank's place in the attempt, and call the function unless it is a spare."""
        options = self._options
        first_rank = self._group.rank
        order = tuple(options.rank_assignment(begin.ranks))
        has_repeats = len(set(order)) < len(order)
        if not order or has_repeats or not set(order) <= set(begin.ranks):
            raise ConfigError(
                f"rank_assignment must return one or more of the ranks {begin.ranks}, "
                f"without repeats, but it returned {order}"
            )
        rank = order.index(first_rank) if first_rank in order else SPARE
        self._find_store(rank, len(order))
        self._attempt = Attempt(
            number=begin.number,
            rank=rank,
            world_size=len(order),
            first_rank=first_rank,
            why=begin.why,
            atomic=self._interrupter.atomic,
        )
        if rank == SPARE:
            return None
        set_rank(rank, len(order))
        torch_private.number_process_groups(begin.number * GROUPS_PER_ATTEMPT_MAX)
        options.initialize(self._attempt)
        return self._function(self._attempt)

    def _find_store(self, rank: int, world_size: int) -> None:
        """Host the store of this attempt on rank 0, and connect the other ranks to it.

        The last attempt's store is kept if its host is still there, because connecting is slow:
        torch makes DNS lookups for each new connection, one connection after the other.
        """
        if rank == 0:
            if not self._hosts_store or not _is_store_alive(self._store):
                self._host_store()
            self._send(StoreAt(joined(self._store_address)))
        store_address = host_and_port(self._receive(StoreAt).address)
        # Connect if the store is a new one, or if the old connection is broken. The address is
        # compared first, because the host of a replaced store may be lost, and must not be pinged.
        # A spare, whose rank is -1, does not connect.
        if rank > 0 and (store_address != self._store_address or not _is_store_alive(self._store)):
            self._store = None
            self._hosts_store = False
            self._store = TCPStore(
                *store_address,
                wait_for_workers=False,
                timeout=timedelta(seconds=STORE_CONNECT_TIMEOUT_S),
            )
            self._store_address = store_address
        # The interrupter needs these to break off an `init_process_group` that is still waiting.
        _, store_port = self._store_address
        self._interrupter.connections.store_port = store_port
        self._interrupter.connections.world_size = world_size
        self._init_process_group_calls = 0

    def _host_store(self) -> None:
        assert self._meeting is not None
        self._store = None
        listener = listen(self._meeting.host)
        _, port, *_ = listener.getsockname()
        self._store_address = (self._meeting.host, port)
        fd = listener.detach()
        self._store = TCPStore(
            *self._store_address, is_master=True, wait_for_workers=False, master_listen_fd=fd
        )
        self._hosts_store = True

    def _store_for_process_group(self) -> tuple[torch_private.Store, int, int]:
        """Return the store, the rank and the world size for the script's `init_process_group`.

        Each call gets keys of its own, because the function may make another group after
        `destroy_process_group`.
        """
        assert isinstance(self._store, TCPStore)
        prefix = f"{self._attempt.number}/{self._init_process_group_calls}"
        self._init_process_group_calls += 1
        return PrefixStore(prefix, self._store), self._attempt.rank, self._attempt.world_size

    def _clean_up(self) -> None:
        """Free all that the failed attempt left behind, except what the script keeps on purpose."""
        self._ended_at = time.monotonic()
        # `begin_clean_up` makes all collectives fail, and sets a deadline: the process ends if this
        # method takes longer than `end_timeout_s`.
        self._interrupter.begin_clean_up()
        # Run the clean-ups that were registered with `at_early_end` (interrupt.py), newest first.
        callbacks = self._interrupter.early_end_callbacks
        while callbacks:
            callback = callbacks.pop()
            callback(self._error or Interrupted("its function has ended"))
        # Close this process's sections (`es.section`) that are still open.
        here.end_all()
        groups = torch_private.destroy_process_groups()
        leftovers.clear_frames(self._error)
        attempt = dataclasses.replace(self._attempt, error=self._error)
        self._options.finalize(attempt)
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            # This raises if a CUDA error has made the GPU unusable for this process.
            torch.cuda.synchronize()
        leftovers.collect_garbage()
        self._free_groups(groups)
        self._warn_of_threads()
        self._options.health_check(attempt)
        self._interrupter.finish_clean_up()

    def _free_groups(self, groups: list[object]) -> None:
        """Free the process groups on another thread, because that takes Gloo a while.

        A group is freed when its last reference goes, so the thread only has to clear the list.
        """
        # If there are groups and none of them used our store, the script has made its own store.
        used_scripts_store = bool(groups) and not self._init_process_group_calls
        # The thread is not a daemon, because it must finish before the interpreter shuts down.
        freeing = threading.Thread(target=groups.clear, name="everstep-restartable-groups")
        freeing.start()
        # If the script made its own store, the next attempt will make one on the same port. Wait
        # until the old store is freed, so that no rank connects to it by mistake.
        if used_scripts_store:
            freeing.join()

    def _warn_of_threads(self) -> None:
        """Log a warning about threads that the function has started and left running."""
        new = [
            thread for thread in leftovers.scripts_threads() if thread not in self._known_threads
        ]
        if new:
            self._known_threads.update(new)
            names = ", ".join(thread.name for thread in new)
            _log.warning("threads of attempt %d still run: %s", self._attempt.number, names)

    def _send(self, message: FromRank) -> None:
        assert self._meeting is not None
        self._meeting.send(message)

    def _on_message(self, message: ToRank) -> None:
        """Take a message from the server. With several ranks, this runs on a background thread."""
        if isinstance(message, Begin):
            self._interrupter.clear_end_reason()
        elif isinstance(message, End | Over) and message.why:
            self._interrupter.interrupt(message.why)
        self._inbox.put(message)

    def _receive(self, *kinds: type[_Message]) -> _Message:
        """Return the next message of these kinds. Skip others, which are for an earlier attempt.

        Raises NotRestarted if an `Over` message with a reason arrives.
        """
        while True:
            message = self._inbox.get()
            if isinstance(message, Over) and message.why:
                raise NotRestarted(message.why)
            if isinstance(message, kinds):
                return message

    def _call_abort(self) -> None:
        try:
            self._options.abort(self._attempt)
        except Exception:
            # This is the boundary to the script's hook. The function is ended all the same.
            _log.exception("the abort hook has failed")


def _is_worth_a_restart(error: BaseException) -> bool:
    return isinstance(error, Exception) and not isinstance(error, ConfigError | NotRestarted)


def _is_store_alive(store: object) -> bool:
    """Return whether the store still works. The interrupter may have cut its connection."""
    try:
        # The check of no keys is only a ping. What counts is that it does not raise.
        return isinstance(store, TCPStore) and store.check([]) is not None
    except RuntimeError:  # includes torch's DistNetworkError
        return False


def _scripts_traceback(error: BaseException) -> TracebackType | None:
    """Return the error's traceback without Everstep's frames above the script's function."""
    trace = error.__traceback__
    while (
        trace is not None
        and trace.tb_next is not None
        and trace.tb_frame.f_code.co_filename.startswith(OURS)
    ):
        trace = trace.tb_next
    return trace


def _describe(error: BaseException) -> str:
    """Return the error's type, its text and the script's line, for the other ranks."""
    frames = reversed(traceback.extract_tb(error.__traceback__))
    where = own_line([(frame.filename, str(frame.lineno)) for frame in frames])
    text = f"{type(error).__name__}: {error}"[:WHY_CHARS_MAX]
    return f"{text} at {where}" if where else text
