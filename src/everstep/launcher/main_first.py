"""Makes `main_process_first()` of transformers and accelerate cover the other replica groups.

Scripts prepare their data in such a block, so that one process fills a cache and the others read
it. To those libraries each group is a world of its own, so all groups would go first at once.

The block comes before `prepare(trainer)`, and often before the script imports Everstep. So each
worker wraps the libraries' methods as they are imported. No group may depend on another here, since
a restarted group runs the block alone. The first to arrive therefore takes a lock on a file, and
whoever arrives meanwhile waits for it. If the holder dies, the next process takes its place.

For a node-local block, the lock file is in the agent's folder. For a job-wide block, it is in
Hugging Face's cache, so it covers just the nodes that share this cache.
"""

import contextlib
import fcntl
import functools
import itertools
import os
import sys
import time
import types
import zlib
from collections.abc import Callable, Iterator

from everstep.import_hooks import after_import
from everstep.settings.worker_environment import agent_folder, group_and_rank, job_name

# This is the default timeout of torch's barrier, in which the processes wait under torchrun.
TIMEOUT_S = 1800.0
# Each waiting process of the job asks the file system at this interval.
POLL_S = 0.5
# The file holds this until a process has completed the block.
_UNFINISHED = b"unfinished"

_TOO_LONG = (
    "another process has been in main_process_first() for %.0f s, so this one stops waiting. To "
    "wait longer, raise the ddp_timeout of the TrainingArguments"
)

# Each block has a file of its own. All processes pass the same blocks in the same order.
_block_numbers = itertools.count()

Block = Callable[..., contextlib.AbstractContextManager[None]]


def extend_main_process_first() -> None:
    """Have the libraries' methods wrapped. Outside of a replica group this does nothing."""
    group, _ = group_and_rank()
    if not group:
        return
    for name in _WRAPPERS:
        after_import(name, _wrap)


def _wrap(module: types.ModuleType) -> None:
    # A version of the library without these methods must still be usable.
    with contextlib.suppress(AttributeError):
        _WRAPPERS[module.__name__](module)


def _wrap_transformers(module: types.ModuleType) -> None:
    original: Block = module.TrainingArguments.main_process_first

    @functools.wraps(original)
    @contextlib.contextmanager
    def block(args: object, local: bool = True, *more: object, **options: object) -> Iterator[None]:
        timeout_s = getattr(args, "ddp_timeout", TIMEOUT_S)
        with original(args, local, *more, **options), _first(is_local=local, timeout_s=timeout_s):
            yield

    module.TrainingArguments.main_process_first = block


def _wrap_accelerate(module: types.ModuleType) -> None:
    def wrapped(original: Block, *, is_local: bool) -> Block:
        @functools.wraps(original)
        @contextlib.contextmanager
        def block(state: object) -> Iterator[None]:
            with original(state), _first(is_local=is_local, timeout_s=TIMEOUT_S):
                yield

        return block

    # The methods of Accelerator and AcceleratorState call these.
    state = module.PartialState
    state.main_process_first = wrapped(state.main_process_first, is_local=False)
    state.local_main_process_first = wrapped(state.local_main_process_first, is_local=True)


_WRAPPERS = {"transformers.training_args": _wrap_transformers, "accelerate.state": _wrap_accelerate}


@contextlib.contextmanager
def _first(*, is_local: bool, timeout_s: float) -> Iterator[None]:
    """Let one process run the block first: one of this node if `is_local`, else of the job."""
    name = f"everstep-first-{zlib.crc32(os.fsencode(job_name())):08x}-{next(_block_numbers)}.lock"
    with contextlib.ExitStack() as stack:
        for folder in [agent_folder()] if is_local else [_cache_folder(), agent_folder()]:
            # The cache may be read-only, or on a file system without locks.
            with contextlib.suppress(OSError):
                os.makedirs(folder, exist_ok=True)
                stack.enter_context(one_goes_first(os.path.join(folder, name), timeout_s))
                break
        yield


def _cache_folder() -> str:
    """Return the cache of an imported Hugging Face library, or else the agent's folder."""
    if (datasets := sys.modules.get("datasets.config")) is not None:
        return str(datasets.HF_DATASETS_CACHE)
    hub = sys.modules.get("huggingface_hub.constants")
    return agent_folder() if hub is None else str(hub.HF_HOME)


@contextlib.contextmanager
def one_goes_first(path: str, timeout_s: float) -> Iterator[None]:
    """Run the block at once if nobody else goes first, or else after that process has ended it."""
    file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666)
    try:
        is_first = _wait_for_turn(file, timeout_s)
        if is_first:
            os.pwrite(file, _UNFINISHED, 0)
        yield
        if is_first:
            os.ftruncate(file, 0)
    finally:
        # Closing would not release the lock while a child that was forked in the block lives.
        with contextlib.suppress(OSError):
            fcntl.flock(file, fcntl.LOCK_UN)
        os.close(file)


def _wait_for_turn(file: int, timeout_s: float) -> bool:
    """Return True with the lock, or False once another process has completed the block."""
    deadline = time.monotonic() + timeout_s
    has_waited = False
    while time.monotonic() < deadline:
        if has_waited and _try_lock(file, fcntl.LOCK_SH):
            is_completed = not os.pread(file, len(_UNFINISHED), 0)
            fcntl.flock(file, fcntl.LOCK_UN)
            if is_completed:
                return False
        if _try_lock(file, fcntl.LOCK_EX):
            return True
        has_waited = True
        time.sleep(POLL_S)
    # This import would slow down the start of every worker.
    import logging

    logging.getLogger("everstep").warning(_TOO_LONG, timeout_s)
    return False


def _try_lock(file: int, kind: int) -> bool:
    try:
        fcntl.flock(file, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
