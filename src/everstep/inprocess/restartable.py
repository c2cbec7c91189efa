"""`everstep.restartable` calls a training function again when it fails on any rank.

No process is restarted. The idea comes from `inprocess.Wrapper` in NVIDIA's resiliency extension.

Each call is an `Attempt`. A small server (restart_server.py) makes the ranks begin and
end each attempt together, by the rules in core/restarts/attempt_coordinator.py. interrupt.py ends a
running function. attempt_store.py has the store from which the function makes its process groups.

Each rank sends the server `Ready`, and gets `Begin`. Rank 0 then sends the store's address in
`StoreAt`, which the server passes on. Each rank calls the function, and sends `Finished` or
`Failed`. The server sends `End` to end a failed attempt, and `Over` when no attempt will follow.
`Over` has an empty `why` if every rank has finished, and otherwise says what went wrong.
"""

import contextlib
import dataclasses
import functools
import gc
import logging
import queue
import threading
import time
from collections.abc import Callable, Sequence
from typing import cast

import torch
import torch.distributed as dist

from everstep.core.restarts.attempt_coordinator import (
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
from everstep.exit_codes import ExitCode
from everstep.inprocess import leftovers
from everstep.inprocess.attempt_store import AttemptStore
from everstep.inprocess.interrupt import Interrupted, Interrupter
from everstep.inprocess.progress import DEFAULT_HANG_TIMEOUT_S
from everstep.inprocess.restart_log import (
    cause_of_restart,
    describe_failure,
    log_failure,
    log_restart,
)
from everstep.inprocess.restart_server import ServerConnection, connect_to_server
from everstep.monitor.beats import here
from everstep.monitor.error_file import is_failure
from everstep.monitor.fork_server import check_main_guard
from everstep.settings.checks import check_count, check_duration
from everstep.settings.config import own_group
from everstep.settings.worker_environment import restored_rank, set_rank
from everstep.signatures import signature_of
from everstep.torch_private.backends import Store
from everstep.torch_private.script_groups import (
    destroy_process_groups,
    number_process_groups,
)
from everstep.torch_private.script_stores import override_env_rendezvous

_log = logging.getLogger("everstep.restartable")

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
      `rank_assignment` has excluded, has rank -1 and does not call the function.
    - `first_rank` is the rank that this process was started with.
    - `why` is the reason that the previous attempt ended.
    - `error` is what this rank's function has raised. It is set for `finalize` and `health_check`.
    - `with attempt.atomic():` defers any interruption until the block ends, so that a file is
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
    processes keep running, and keep their imports, compiled code and all objects from before the
    call.

    Call the function on every rank, on the main thread, and before any process group exists. The
    function creates its own, with a plain `init_process_group`. If it has a parameter named
    `attempt`, the `Attempt` is passed to it. Each rank gets its own result once the function has
    returned on all ranks.

    When no restart is left, the rank that failed raises what its function has raised, and the
    others raise NotRestarted. A rank whose function raises KeyboardInterrupt, SystemExit,
    ConfigError or NotRestarted does not try again: it leaves, and the others continue without it.

    - `max_restarts`: how many attempts may follow the first. None means any number.
    - `min_ranks`: an attempt waits until at least this many ranks are present.
    - `hang_timeout_s`: how long the function may go without a heartbeat (`everstep.heartbeat()`).
      If the function never sends one, this is how long it may be blocked in one operation, such as
      a collective or a `sleep`. None means no timeout. The default grows to five times the longest
      recent time before a heartbeat.
    - `end_timeout_s`: how long an interrupted function may take to end. The clean-up after it, with
      `finalize` and `health_check`, has the same timeout. If either takes longer, the process
      exits.
    - `join_timeout_s`: how long ranks wait for each other.
    - `rank_assignment`: a function that chooses the ranks of an attempt. It gets the original
      numbers of the ranks that are present, and returns those that take part, in their new order.
      The rest are *spares*, and wait. It must return the same result on every rank.

    These hooks are called with the `Attempt`:

    - `initialize` runs before each call of the function.
    - `completion` runs once, when the function has returned on all ranks.
    - `abort` runs as soon as an attempt has failed, usually on another thread. It must not hang.
    - `finalize` runs after a call that has failed.
    - `health_check` runs after `finalize`. If it raises, this rank leaves.
    """

    max_restarts: int | None = 10
    _: dataclasses.KW_ONLY
    min_ranks: int = 1
    hang_timeout_s: float | None = DEFAULT_HANG_TIMEOUT_S
    end_timeout_s: float = 30.0
    join_timeout_s: float = 600.0
    initialize: Hook = _nothing
    abort: Hook = _nothing
    finalize: Hook = _nothing
    health_check: Hook = _nothing
    completion: Hook = _nothing
    rank_assignment: Callable[[Sequence[int]], Sequence[int]] = tuple

    def __post_init__(self) -> None:
        # `@restartable` without parentheses passes the function as the first field.
        if callable(self.max_restarts):
            raise ConfigError("write @everstep.restartable(), with parentheses")
        if self.max_restarts is not None:
            check_count("max_restarts", self.max_restarts, 0, 1_000_000_000)
        check_count("min_ranks", self.min_ranks, 1, 1_000_000)
        check_duration("end_timeout_s", self.end_timeout_s)
        check_duration("join_timeout_s", self.join_timeout_s)
        if self.hang_timeout_s is not None:
            check_duration("hang_timeout_s", self.hang_timeout_s)

    def __call__[Result](self, function: Callable[..., Result]) -> Callable[..., Result]:
        names = list(signature_of(function).parameters)
        position = names.index("attempt") if "attempt" in names else None

        @functools.wraps(function)
        def invoke(*args: object, **kwargs: object) -> Result:
            def call_once(attempt: Attempt) -> Result:
                if position is None:
                    return function(*args, **kwargs)
                if len(args) < position:
                    return function(*args, **kwargs, attempt=attempt)
                # For `def f(a, attempt, b)`, the script's `f(1, 2)` becomes `f(1, attempt, 2)`.
                return function(*args[:position], attempt, *args[position:], **kwargs)

            return cast(Result, _Run(self, call_once).run())

        return invoke


class _Run:
    """One invocation of a restartable function by the script, with all its attempts.

    Only `_send`, `_on_message` and `_call_abort` may run on another thread than the main one.
    """

    def __init__(self, options: restartable, function: Callable[[Attempt], object]) -> None:
        self._options = options
        self._function = function
        # This holds the RANK and WORLD_SIZE that the process was started with.
        self._group = own_group()
        # This describes the latest attempt. The script's function and its hooks get it.
        self._attempt = Attempt(first_rank=self._group.rank)
        self._inbox: queue.SimpleQueue[ToRank] = queue.SimpleQueue()
        self._connection: ServerConnection | None = None

        # This is the TCPStore at MASTER_ADDR and MASTER_PORT, from which the ranks read the
        # server's port. This rank may be the store's host. The reference only keeps the store
        # alive for slower ranks, until `_find_store` drops it.
        self._launchers_store: object = None
        # This is a second store, from which the function makes its process groups.
        self._store = AttemptStore()

        # What this rank's function raised in the latest attempt, and when that attempt ended.
        self._error: BaseException | None = None
        self._ended_at = time.monotonic()
        # `_warn_of_threads` skips these: they are older than the first attempt, or were reported.
        self._known_threads = set(threading.enumerate())
        self._interrupter = Interrupter(
            hang_timeout_s=options.hang_timeout_s,
            end_timeout_s=options.end_timeout_s,
            on_failure=lambda why: self._send(Failed(why)),
            abort=self._call_abort,
        )

    def run(self) -> object:
        """Make attempts until one succeeds. Return the function's result, or None on a spare."""
        check_main_guard()
        if dist.is_initialized():
            raise ConfigError(
                "a restartable function creates its own process groups: call it before "
                "init_process_group"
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
            self._connection, self._launchers_store = connect_to_server(
                self._group, terms, self._on_message
            )
            stack.enter_context(contextlib.closing(self._connection))
            # Each attempt sets RANK and WORLD_SIZE. This restores them at the end.
            stack.enter_context(restored_rank())
            # This makes a plain `init_process_group()` use the attempt's store.
            stack.enter_context(override_env_rendezvous(self._store_for_process_group))
            # Freeze all existing objects, so that garbage collections between attempts skip them.
            stack.callback(gc.unfreeze)
            gc.freeze()
            while True:
                has_succeeded, result = self._make_attempt()
                if has_succeeded:
                    return result
                try:
                    self._clean_up()
                except Exception:
                    # The function's own error is normally logged when the next attempt begins. This
                    # rank makes no next attempt, so log that error now.
                    log_failure(logging.ERROR, self._attempt.number, self._error)
                    raise

    def _make_attempt(self) -> tuple[bool, object]:
        """Make one attempt. Return whether it succeeded on all ranks, and this rank's result."""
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
            # The script's code may raise anything.
            if is_failure(error):
                self._send(Failed(describe_failure(error)))
                if not _is_worth_a_restart(error):
                    raise
                self._error = error
                return False, None
            # `sys.exit(0)` counts as a return, and is raised again when all ranks have finished.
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
        group = self._group
        # The culprit is the rank whose failure ended the attempt. Other errors are consequences.
        is_culprit = begin.culprit == group.rank
        if limit is not None and begin.number > limit:
            if is_culprit and self._error is not None:
                raise self._error
            cause = cause_of_restart(begin, group.size)
            raise NotRestarted(f"the restart limit of {limit} is reached; {cause}") from self._error
        # Log what this rank's function raised in the previous attempt, if anything.
        level = logging.ERROR if is_culprit else logging.DEBUG
        log_failure(level, self._attempt.number, self._error)
        log_restart(begin, rank=group.rank, size=group.size, limit=limit, ended_at=self._ended_at)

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
        number_process_groups(begin.number * GROUPS_PER_ATTEMPT_MAX)
        options.initialize(self._attempt)
        return self._function(self._attempt)

    def _find_store(self, rank: int, world_size: int) -> None:
        """Host the store of this attempt on rank 0, and connect the other ranks to it."""
        if rank == 0:
            assert self._connection is not None
            # Let go of the store at MASTER_PORT. It has served to find the server, and every rank
            # of this attempt has done that.
            self._launchers_store = None
            self._store.host(self._connection.host)
            self._send(StoreAt(joined(self._store.address)))
        # The server passes `StoreAt` on to all ranks, so rank 0 and the spares get it too. They do
        # not use it: rank 0 has the store already, and a spare makes no process group.
        store_address = host_and_port(self._receive(StoreAt).address)
        if rank not in (0, SPARE):
            # Let go of the store at MASTER_PORT, as rank 0 does above.
            self._launchers_store = None
            self._store.connect(store_address)
        # The interrupter needs the store's port and the world size to break off an
        # `init_process_group` that is still waiting. On a spare the port is unset or outdated,
        # which does no harm, since a spare never calls `init_process_group`.
        _, store_port = self._store.address
        self._interrupter.connections.store_port = store_port
        self._interrupter.connections.world_size = world_size

        # `uses` counts how often `init_process_group` has used the store in this attempt.
        self._store.uses = 0

    def _store_for_process_group(self) -> tuple[Store, int, int]:
        """Return the store, the rank and the world size for the script's `init_process_group`."""
        attempt = self._attempt
        return self._store.for_process_group(attempt.number), attempt.rank, attempt.world_size

    def _clean_up(self) -> None:
        """Free all that the failed attempt left behind, except what the script keeps on purpose."""
        self._ended_at = time.monotonic()
        # `begin_clean_up` makes all collectives fail, and sets a deadline: the process ends unless
        # `finish_clean_up` follows within `end_timeout_s`.
        self._interrupter.begin_clean_up()
        # Run the clean-ups that were registered with `at_early_end`, newest first.
        callbacks = self._interrupter.early_end_callbacks
        while callbacks:
            callback = callbacks.pop()
            callback(self._error or Interrupted("its function has ended"))
        # Close this process's sections (`es.section`) that are still open.
        here.end_all()
        groups = destroy_process_groups()
        # The local variables in the error's traceback would keep the model and the groups alive.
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
        used_scripts_store = bool(groups) and not self._store.uses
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
            _log.warning("threads of attempt %d are still running: %s", self._attempt.number, names)

    def _send(self, message: FromRank) -> None:
        assert self._connection is not None
        self._connection.send(message)

    def _on_message(self, message: ToRank) -> None:
        """Take a message from the server. With several ranks, this runs on a background thread."""
        if isinstance(message, Begin):
            self._interrupter.clear_end_reason()
        elif isinstance(message, End | Over) and message.why:
            self._interrupter.interrupt(message.why)
        self._inbox.put(message)

    def _receive[Message](self, *kinds: type[Message]) -> Message:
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
            # The script's hook may raise anything. The function is ended all the same.
            _log.exception("the abort hook has failed")


def _is_worth_a_restart(error: BaseException) -> bool:
    if isinstance(error, SystemExit) and error.code == ExitCode.DO_NOT_RESTART:
        return False
    return isinstance(error, Exception) and not isinstance(error, ConfigError | NotRestarted)
