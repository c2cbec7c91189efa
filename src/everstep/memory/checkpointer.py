"""The MemoryCheckpointer, as a training script sees it."""

import builtins
import logging
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Generic, TypeVar

import torch.distributed as dist
from torch.distributed import PrefixStore  # type: ignore[attr-defined]
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from everstep.collectives.torch_private.script_groups import default_store
from everstep.collectives.torch_private.tracing import untraced
from everstep.core.memory.messages import (
    CheckpointId,
    Drop,
    GetHoldings,
    GetNode,
    Holdings,
    Log,
    Node,
)
from everstep.errors import ConfigError, PeerLost
from everstep.inspection.script_variables import calling_module
from everstep.logs import announce
from everstep.memory import resume
from everstep.memory.agent import Agent
from everstep.memory.objects import Objects
from everstep.memory.peers import Peers, Unreachable
from everstep.memory.saver import Saver
from everstep.memory.training import Session, Training
from everstep.monitor.steps_file import is_manager_running
from everstep.net.memory_file import memory_file
from everstep.settings.checks import check_count, check_name
from everstep.settings.worker_environment import agent_folder, memory_keeper, place_in_group

STEPS_MAX = 1 << 48
NAME_CHARS_MAX = 100
# A rank that has waited this long for the others to enter their loops says so.
EXPLAIN_WAIT_AFTER_S = 60.0

_HAS_MANAGER = (
    "es.MemoryCheckpointer is for scripts that keep torch's own process group, and this one has an "
    "es.Manager. Its replica groups recover from each other; use es.Checkpointer for checkpoints"
)
_NAME_IN_USE = (
    "this script has used an es.MemoryCheckpointer with name={!r} already. Give each training stage "
    'its own name, as in es.MemoryCheckpointer(objects, name="finetune")'
)
_NO_PROCESS_GROUP = (
    "es.MemoryCheckpointer finds the other ranks through torch's process group. Call "
    "torch.distributed.init_process_group() before the loop"
)
_SECOND_LOOP = (
    "the script trains in a second loop of the same es.MemoryCheckpointer, which a restart could "
    "not distinguish from the first. Write the outer loop with memory.epochs(), or give a second "
    "training stage its own es.MemoryCheckpointer with a name"
)
_WAITING = "waiting for all ranks to enter the loop of their es.MemoryCheckpointer"

T = TypeVar("T")

log = logging.getLogger("everstep")
_names_in_use: set[str] = set()


class MemoryCheckpointer:
    """Keeps a recent checkpoint in host memory, from which the script resumes after a restart.

    The script keeps torch's own process group, DDP or FSDP2, and runs under
    `everstep run --max-restarts N`. Under any other launcher, the loops run without saving or
    restoring. Create one on every rank, and write the training loop with `epochs()` and
    `enumerate()`, or with `steps()`. The state is restored when that loop begins. Keep the script's
    checkpoints on disk: it resumes from those if no checkpoint in memory is usable.

    - `objects`: everything that training changes, by name. Each value has `state_dict()` and
      `load_state_dict()`, or is a random number generator, or is a dict of plain data and tensors,
      which is restored in place. Ranks may pass different objects. The global generators of Python,
      NumPy, torch and CUDA are always saved.
    - `every_steps`: the number of optimizer steps between two saves. By default, the interval is
      chosen so that saving takes at most 1 % of the time.
    - `name`: distinguishes the training stages of one script. Each needs its own checkpointer.

    Raises ConfigError for any other kind of object, and in a script that has an `es.Manager`.
    """

    def __init__(
        self, objects: Mapping[str, object], *, every_steps: int | None = None, name: str = ""
    ) -> None:
        _refuse_manager()
        if every_steps is not None:
            check_count("every_steps", every_steps, 1, STEPS_MAX)
        if name != "":
            check_name("name", str(name), NAME_CHARS_MAX)
        self._objects = Objects(objects)
        self._every_steps = every_steps
        self._name = str(name)
        self._has_begun = False
        # This stays None if the loops only count.
        self._training: Training | None = None
        self._is_over = False
        self._has_dropped = False

    def epochs(self, start: int, stop: int | None = None) -> Iterator[int]:
        """Count like `range(start, stop)`, or from the checkpoint's epoch after a restart.

        Use `enumerate()` or `steps()` for the inner loop. The code before that loop runs again in
        the resumed epoch.
        """
        numbers = _range("epochs", start, stop)
        if self._has_begun and not self._is_over:
            return _Loop(iter(numbers), numbers)
        module = calling_module()
        return _Loop(self._loop(lambda it: it.epochs(numbers), lambda: numbers, module), numbers)

    def steps(self, start: int, stop: int | None = None) -> Iterator[int]:
        """Count like `range(start, stop)`, or from the checkpoint's iteration after a restart."""
        numbers = _range("steps", start, stop)
        module = calling_module()
        items = self._loop(lambda it: it.steps(numbers, module), lambda: numbers, module)
        return _Loop(items, numbers)

    def enumerate(self, loader: Iterable[T], start: int = 0) -> Iterator[tuple[int, T]]:
        """Act like `enumerate(loader, start)`, but continue at the checkpoint after a restart.

        A map-style DataLoader skips the earlier batches without loading them. A loader with
        `state_dict()` loads its state, and any other is read forward. For more than one pass, use
        this within `epochs()`.
        """
        module = calling_module()
        items = self._loop(
            lambda it: it.batches(loader, start, module),
            lambda: builtins.enumerate(loader, start),
            module,
        )
        return _Loop(items, loader)

    def _loop(
        self,
        saving: Callable[[Training], Iterator[T]],
        plain: Callable[[], Iterable[T]],
        module: str,
    ) -> Iterator[T]:
        """Run a loop in one of two ways, depending on whether it can be resumed."""
        is_outermost = not self._has_begun
        if is_outermost:
            _refuse_manager()
            self._has_begun = True
            if (session := self._connect()) is not None:
                self._training = Training(self._objects, session, module)
                self._training.start()
        training = self._training
        if training is None:
            yield from plain()
        elif is_outermost:
            has_run_out = False
            try:
                with _after_optimizer_steps(training.after_optimizer_step):
                    yield from saving(training)
                has_run_out = True
            finally:
                self._is_over = True
                training.finish(has_run_out=has_run_out)
        elif self._is_over:
            with _after_optimizer_steps(self._drop_outdated_checkpoint):
                yield from plain()
        else:
            yield from plain() if training.is_in_iteration else saving(training)

    def _drop_outdated_checkpoint(self, optimizer: Optimizer) -> None:
        assert self._training is not None
        if self._training.optimizers.followed(optimizer) is not None and not self._has_dropped:
            self._has_dropped = True
            self._training.saver.drop(_SECOND_LOOP)

    def _connect(self) -> Session | None:
        """Meet the other ranks. Return None, after saying why, if nothing can be saved."""
        has_group = dist.is_available() and dist.is_initialized()
        rank, size = (dist.get_rank(), dist.get_world_size()) if has_group else place_in_group()
        agent = Agent(memory_keeper(), self._name)
        node = _node_of(agent, rank)
        if node is None:
            return None
        if size > 1 and not has_group:
            raise ConfigError(_NO_PROCESS_GROUP)
        if self._name in _names_in_use:
            raise ConfigError(_NAME_IN_USE.format(self._name))
        # The failure may have come before a later stage had begun.
        is_restart = node.is_restart and not _names_in_use
        _names_in_use.add(self._name)

        peers = Peers(agent, node, rank, size)
        try:
            if size > 1:
                _meet(peers, agent)
            step_file = memory_file("everstep-step")
            choice, parts = resume.begin(agent, peers, step_file, is_restart=is_restart)
        except Unreachable as error:
            peers.close()
            generation = agent.ask(GetHoldings(), Holdings).attempt.generation
            agent.tell(Drop(CheckpointId(generation + 1)))
            agent.warn(f"training continues without in-memory checkpoints: {error}")
            return None
        except OSError as error:
            peers.close()
            raise PeerLost(f"another rank failed at the start of the loop ({error})") from error
        saver = Saver(agent, peers, choice, self._every_steps)
        saver.start()
        return Session(agent=agent, saver=saver, rank=rank, parts=parts, step_file=step_file)


class _Loop(Generic[T]):
    """An iterator with the length of the whole loop, for progress bars."""

    def __init__(self, items: Iterator[T], whole: Any) -> None:
        self._items = items
        self._whole = whole

    def __iter__(self) -> Iterator[T]:
        return self

    def __next__(self) -> T:
        return next(self._items)

    def __len__(self) -> int:
        return len(self._whole)


def _refuse_manager() -> None:
    if is_manager_running():
        raise ConfigError(_HAS_MANAGER)


def _range(method: str, start: int, stop: int | None) -> range:
    try:
        return range(start) if stop is None else range(start, stop)
    except TypeError as error:
        raise ConfigError(f"memory.{method}() takes integers, as range() does: {error}") from None


def _after_optimizer_steps(listener: Callable[[Optimizer], None]) -> Any:
    """Return a context within which the listener is called."""
    return register_optimizer_step_post_hook(untraced(lambda optimizer, *_: listener(optimizer)))


def _node_of(agent: Agent, rank: int) -> Node | None:
    if memory_keeper():
        try:
            return agent.ask(GetNode(), Node)
        except OSError as error:
            why = f"this worker cannot reach its agent ({error})"
    elif agent_folder():
        why = "they need a job without replica groups, and an agent of release 0.7 or later"
    else:
        why = "the script does not run under `everstep run`"
    if rank == 0:
        announce(log, "in-memory checkpoints are off: %s", why)
    return None


def _meet(peers: Peers, agent: Agent) -> None:
    timer = threading.Timer(EXPLAIN_WAIT_AFTER_S, agent.tell, [Log(_WAITING)])
    timer.daemon = True
    timer.start()
    try:
        peers.connect(PrefixStore(f"everstep/memory/{agent.name}", default_store()))
    finally:
        timer.cancel()
