"""Checkpoints on disk: when one is due, which replica group writes it, and what a job that starts again begins with.

They lie in a folder, on disk or wherever fsspec reaches, in the format of torch.distributed.checkpoint.
`step-N` holds the state as it is registered: to every tool that reads the format, `model.weight` is a tensor of that
name. One more entry, `everstep.tree`, keeps what the format forgets: keys that are integers, empty dicts, tuples.

Of a replica group of several ranks each writes its shards. What is not sharded may differ from rank to rank: it stands
under its name as rank 0 has it, and once more for each other rank. A group of more ranks or fewer reads it as well:
torch cuts the shards anew, and a new rank takes from rank 0 what is not sharded.

A checkpoint is complete when its `.metadata` is there: torch writes it last, under another name first. So a process may
be killed at any moment, also where folders cannot be renamed (S3).
"""

import logging
import threading
import time
import uuid
import warnings
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import fsspec  # type: ignore[import-untyped]
import torch
import torch.distributed as dist
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.default_planner import DefaultLoadPlanner
from torch.distributed.checkpoint.state_dict_loader import load as load_into
from torch.distributed.checkpoint.state_dict_saver import async_save

from everstep.config import check_count
from everstep.errors import ConfigError, RemoteProtocolError, StateMismatch
from everstep.recovery.arrival import SAME_KEYS_UNDER, check_fit
from everstep.recovery.layout import Meshes, contiguous_node, flatten, is_sharded, local_of
from everstep.recovery.manifest import (
    CHUNK_BYTES_MAX,
    DTYPES,
    FORMAT,
    VERSION,
    Limits,
    Manifest,
    Sharded,
    ShardedNode,
    TensorNode,
    build,
    decode,
    encode,
)
from everstep.train.manager import Manager
from everstep.train.recovering import Checkpoints

_TREE = "everstep.tree"
_COMPLETE = ".metadata"
_PREFIX = "step-"

# A replica group saves alone, and means it.
warnings.filterwarnings(
    "ignore", message="torch.distributed is disabled, unavailable or uninitialized"
)

MINUTES_MAX = 1e6

_ANOTHER_JOB = (
    "another job saves to the same folder: there is %s, and this job is at step %d. Give each a folder of its own; "
    "either may go on from the other's checkpoint"
)

log = logging.getLogger("everstep")


class Checkpointer(Checkpoints):
    """Saves the job every so often, and lets it go on from the newest checkpoint when all of it starts again.

        es.Checkpointer(manager, "checkpoints", every_minutes=10, keep=3)

    That is all: make it before the first step. A checkpoint is everything that is registered with the manager (model,
    optimizer, schedulers, sampler, the script's own objects) as it was between two steps. One replica group copies it,
    and writes the copy while it trains on. The last one is written when the job ends, or is told to leave (SIGTERM).

    `folder` is a path, or a URL that fsspec knows (`s3://...`); the same for all groups. `every_steps` and
    `every_minutes` may both be given; without them it is every 10 minutes. The newest `keep` stay.

    Raises ConfigError where nothing can be written at the start. Later an error is logged, and training goes on.
    """

    def __init__(
        self,
        manager: Manager,
        folder: str | Path,
        *,
        every_steps: int | None = None,
        every_minutes: float | None = None,
        keep: int = 3,
    ) -> None:
        check_count("keep", keep, 1, 1 << 20)
        if every_steps is not None:
            check_count("every_steps", every_steps, 1, 1 << 48)
        elif every_minutes is None:
            every_minutes = 10.0
        if every_minutes is not None and not 0 < every_minutes <= MINUTES_MAX:
            raise ConfigError(
                f"every_minutes={every_minutes} must be more than 0, and at most {MINUTES_MAX:g}"
            )
        self._folder = CheckpointFolder(folder)
        self._every_steps = every_steps
        self._every_s = None if every_minutes is None else 60 * every_minutes
        self._keep = keep
        self._is_writer = False  # rank 0 of a group, which speaks for the others
        self._due_at = time.monotonic()  # last
        self._is_due = False  # and was not asked for yet: the one before is still being written
        # of this process's state; None where another group sees to it
        self._step: int | None = None
        self._reached = 0  # the job's last step
        self._saved_step: int | None = None  # last, or begun with
        self._is_idle = threading.Event()  # nothing is being written
        self._is_idle.set()
        manager.set_checkpoints(self)

    # ---- for the manager

    def open(self, rank: int, ranks: int) -> None:
        self._is_writer = rank == 0
        self._folder.open(rank, ranks)

    def newest(self) -> int | None:
        return self._folder.newest()

    def load(self, step: int, own: Mapping[str, object]) -> dict[str, object]:
        started_at = time.monotonic()
        state = self._folder.load(step, own)
        self._saved_step, self.saved_at = step, time.monotonic()
        took_s = time.monotonic() - started_at
        log.warning(
            "the job goes on at step %d, from %s (read in %.1f s)",
            step,
            self._folder.path(step),
            took_s,
        )
        return state

    @property
    def since_due_s(self) -> float:  # type: ignore[override]
        return time.monotonic() - self._due_at

    def state_replaced(self, since_due_s: float) -> None:
        self._due_at = time.monotonic() - since_due_s
        self._step, self.is_asked_for = None, False

    def is_due(self, step: int) -> bool:
        self._is_due |= self._every_steps is not None and step % self._every_steps == 0
        self._is_due |= self._every_s is not None and self.since_due_s >= self._every_s
        return self._is_due and self._is_idle.is_set()

    def step_committed(self, step: int, *, is_due: bool, is_first: bool) -> None:
        self._reached = step
        self._step = step if is_first else None
        if is_due:
            self._is_due, self._due_at = False, time.monotonic()
            self.is_asked_for = is_first

    def save(self, state: Mapping[str, object]) -> None:
        self.is_asked_for = False
        step = self._step
        if step is None or step == self._saved_step:
            return
        self._is_idle.wait()  # of several ranks this one may be later than the leader
        self._saved_step = step
        started_at = time.monotonic()
        try:
            writing = self._folder.save(step, state)
        except OSError as error:
            _log_failure(step, error)
            return
        self._is_idle.clear()
        writing.add_done_callback(lambda done: self._written(step, started_at, done))

    def end(self, state: Callable[[], Mapping[str, object]] | None) -> None:
        if state is not None and self._step is not None:
            self.save(state())
        self._is_idle.wait()

    def _written(self, step: int, started_at: float, done: Future[object]) -> None:
        """On the thread that has written it."""
        try:
            error = done.exception()
            if error is not None:
                _log_failure(step, error)
            elif self._is_writer:
                log.info(
                    "saved %s in %.1f s", self._folder.path(step), time.monotonic() - started_at
                )
                self.saved_at = started_at
            if self._is_writer:
                # of one that has failed, too: it may have filled the disk
                self._folder.prune(step, self._keep)
                newest = self._folder.newest()
                if newest is not None and newest > self._reached:
                    log.warning(_ANOTHER_JOB, self._folder.path(newest), self._reached)
        except OSError as error:
            log.warning("old checkpoints in %s cannot be deleted: %s", self._folder.url, error)
        finally:
            self._is_idle.set()


def _log_failure(step: int, error: BaseException) -> None:
    """torch's CheckpointException has a traceback for each rank; the first one's error says enough."""
    first, *_ = [failure[0] for failure in getattr(error, "failures", {}).values()] or [error]
    why = f"{type(first).__name__}: {first}"
    log.error("the checkpoint of step %d was not written (%s); training goes on", step, why)


class CheckpointFolder:
    """`open` first. All ranks of a replica group `save` and `load` together; `prune` is for one."""

    def __init__(self, url: str | Path) -> None:
        """A path, or what fsspec takes: `s3://bucket/run-7`."""
        self.url = str(url).rstrip("/")
        self._files: Any = None
        self._root = ""
        self._rank = 0
        # where the script uses torch.distributed: a group of its own
        self._ranks: dist.ProcessGroup | None = None

    def open(self, rank: int, ranks: int) -> None:
        """Make the folder. `rank` of `ranks` of this replica group. Raises ConfigError where nothing can be written."""
        if ranks > 1 and not dist.is_initialized():
            raise ConfigError(
                f"the {ranks} ranks of this replica group write a checkpoint together: call "
                "torch.distributed.init_process_group() before the Checkpointer is made"
            )
        self._rank = rank
        if dist.is_initialized():
            alone = [dist.get_rank()] if ranks == 1 else None
            self._ranks = dist.new_group(
                alone, backend="gloo", use_local_synchronization=ranks == 1
            )
        try:
            self._files, self._root = fsspec.core.url_to_fs(self.url)
            if "://" not in self.url:  # torch knows no `~`, and the script may go to another folder
                self.url = self._root
            self._files.makedirs(self._root, exist_ok=True)
            probe = f"{self._root}/.probe-{uuid.uuid4().hex}"
            self._files.pipe_file(probe, b"")
            self._files.rm_file(probe)
        except (OSError, ValueError, ImportError) as error:
            raise ConfigError(
                f"checkpoints cannot be written to {self.url}: {error}. Give a folder that this process may write to"
            ) from error

    def path(self, step: int) -> str:
        return f"{self.url}/{_PREFIX}{step}"

    def newest(self) -> int | None:
        """The step of the newest that is complete."""
        return next((step for step in self._steps() if self._is_complete(step)), None)

    def save(self, step: int, state: Mapping[str, object]) -> "Future[object]":
        """Copy the state, and write the copy in the background. Raises ConfigError for a value that cannot be saved."""
        tree, tensors = self._tree_of(state)
        whole: dict[str, object] = {
            self._tree_name: tree,
            **(state if self._rank == 0 else tensors),
        }
        # of another training: half of it must not pass for this one
        if self._rank == 0 and self._is_complete(step):
            self._files.rm_file(self._complete(step))
        answer: Any = async_save(whole, checkpoint_id=self.path(step), process_group=self._ranks)
        future: Future[object] = getattr(answer, "upload_completion", answer)
        return future

    def load(self, step: int, own: Mapping[str, object]) -> dict[str, object]:
        """The state that was saved. `own` is this process's; raises ConfigError if the two do not fit each other."""
        path = self.path(step)
        found: dict[str, Any] = {_TREE: b"", self._tree_name: b""}
        try:
            planner = DefaultLoadPlanner(allow_partial_load=True)  # there were fewer ranks, perhaps
            load_into(found, checkpoint_id=path, planner=planner, process_group=self._ranks)
            manifest = decode(found[self._tree_name] or found[_TREE], Limits())
            check_fit(build(manifest, make_sharded=_whole_node), _whole(own), SAME_KEYS_UNDER)
            state, tensors = _empty(manifest, own)
            load_into(tensors, checkpoint_id=path, process_group=self._ranks)
        except StateMismatch as error:
            detail = (
                str(error).rpartition("this member's: ")[2].replace("there", "in the checkpoint")
            )
            raise ConfigError(
                f"{path} was saved by another script, or before this one was changed: {detail}. Start the script as it "
                "was then, or use another folder for checkpoints"
            ) from None
        except (CheckpointException, RemoteProtocolError, OSError) as error:
            raise ConfigError(
                f"{path} cannot be read: {error}. If an earlier release of everstep has saved it, go on with that one; "
                "else move it away to go on from the one before"
            ) from error
        return state

    def prune(self, newest: int, keep: int) -> None:
        """Of the checkpoints up to `newest`, delete all but the last `keep`, and what was never completed."""
        older = [step for step in self._steps() if step <= newest]
        complete = [step for step in older if self._is_complete(step)]
        for step in older:
            if step not in complete[:keep]:
                if step in complete:
                    # first: what is left must not pass for all of it
                    self._files.rm_file(self._complete(step))
                self._files.rm(f"{self._root}/{_PREFIX}{step}", recursive=True)

    def _steps(self) -> list[int]:
        """The newest first; some may not be complete."""
        self._files.invalidate_cache()
        names = [
            str(path).rstrip("/").rpartition("/")[2]
            for path in self._files.ls(self._root, detail=False)
        ]
        numbers = [name.removeprefix(_PREFIX) for name in names if name.startswith(_PREFIX)]
        return sorted((int(number) for number in numbers if number.isdecimal()), reverse=True)

    def _complete(self, step: int) -> str:
        return f"{self._root}/{_PREFIX}{step}/{_COMPLETE}"

    def _is_complete(self, step: int) -> bool:
        return bool(self._files.exists(self._complete(step)))

    # ---- the state without its tensors

    @property
    def _tree_name(self) -> str:
        return f"{_TREE}.{self._rank}" if self._rank else _TREE

    def _tree_of(self, state: Mapping[str, object]) -> tuple[bytes, dict[str, torch.Tensor]]:
        """And the tensors, under the names that they are saved by."""
        tree, found = flatten(state)
        is_own = {path: self._rank > 0 and not is_sharded(tensor) for path, tensor in found.items()}
        tensors = {
            f"rank{self._rank}.{path}" if is_own[path] else path: tensor
            for path, tensor in found.items()
        }
        parts = [local_of(tensor) for tensor in found.values()]
        nodes = tuple(
            contiguous_node(name, number, parts[number]) for number, name in enumerate(tensors)
        )
        sizes = tuple(part.numel() * part.element_size() for part in parts)
        return encode(Manifest(FORMAT, VERSION, CHUNK_BYTES_MAX, sizes, nodes, tree)), tensors


def _whole_node(node: ShardedNode, local: object) -> object:
    assert isinstance(local, TensorNode)
    return TensorNode(local.path, local.region, local.dtype, node.shape, node.strides)


def _whole(value: object) -> Any:
    """The same state as if nothing of it were sharded, for its names, shapes and dtypes."""
    if isinstance(value, torch.Tensor) and is_sharded(value):
        return torch.empty(value.shape, dtype=value.dtype, device="meta")
    if isinstance(value, Mapping):
        return {key: _whole(item) for key, item in value.items()}
    return [_whole(item) for item in value] if isinstance(value, list | tuple) else value


def _counterparts(
    saved: object, own: object
) -> Iterator[tuple[tuple[str, tuple[int, ...]], torch.Tensor]]:
    """This process's tensor for each that was sharded, by how it was, and its shape. An optimizer's are cut alike."""
    if isinstance(saved, Sharded) and isinstance(own, torch.Tensor):
        yield (saved.node.spread, saved.node.shape), own
    elif isinstance(saved, Mapping) and isinstance(own, Mapping):
        for key in own.keys() & saved.keys():
            yield from _counterparts(saved[key], own[key])
    elif isinstance(saved, list | tuple) and isinstance(own, list | tuple):
        for one, other in zip(saved, own, strict=False):
            yield from _counterparts(one, other)


def _empty(
    manifest: Manifest, own: Mapping[str, object]
) -> tuple[dict[str, object], dict[str, Any]]:
    """A state whose tensors are to be filled, and these by name."""
    tensors: dict[str, Any] = {}
    meshes, alike = Meshes(own), dict(_counterparts(build(manifest), own))

    def make_tensor(node: TensorNode) -> object:
        return tensors.setdefault(
            node.path, torch.empty(node.shape, dtype=DTYPES[node.dtype], device="cpu")
        )

    def make_sharded(node: ShardedNode, local: object) -> object:
        name = manifest.tensors[node.part].path
        like = alike.get((node.spread, node.shape))
        tensors[name] = (
            meshes.build(node, local)
            if like is None
            else torch.empty_like(like, dtype=tensors[name].dtype)
        )
        return tensors[name]

    return build(manifest, make_tensor, make_sharded), tensors
