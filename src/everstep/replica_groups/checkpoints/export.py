"""Reads an `es.Checkpointer`'s checkpoint in one process, with sharded tensors put together.

This serves `everstep export` and `everstep checkpoints`, and changes nothing in the directory.
"""

import contextlib
import re
from collections.abc import Collection, Iterator
from typing import Any

import torch

from everstep.errors import ConfigError
from everstep.replica_groups.checkpoints import files
from everstep.replica_groups.checkpoints.files import METADATA, Damaged
from everstep.replica_groups.checkpoints.ownership import subfolders_among
from everstep.replica_groups.checkpoints.reading import Checkpoint, Standing, best_of
from everstep.replica_groups.checkpoints.succession import subfolder_by_step
from everstep.replica_groups.checkpoints.tree import tree_name
from everstep.state import whole_state
from everstep.state.layout import as_bytes, join
from everstep.state.manifest import DTYPES, Manifest, TensorNode, build, names_in, with_only
from everstep.state.whole_state import Export, cannot_merge
from everstep.storage.file_system import RETRY_S, Storage

# A rollback moves the later checkpoints into such a subfolder.
SET_ASIDE = re.compile(r"set-aside-\d+")
# es.DistributedDataParallel stores these two entries beside each module.
_BUFFERS = ".buffers"
_TRAINED = ".trained"
# This entry has the job's own counters.
_OF_THE_JOB = "everstep"


class WholeCheckpoint:
    """The state of all ranks in one checkpoint. `step` is None if its folder was renamed."""

    def __init__(self, checkpoint: Checkpoint) -> None:
        self.checkpoint = checkpoint
        self.url = checkpoint.url
        self.subfolder, _, name = checkpoint.folder.rpartition("/")
        self.step = next(iter(files.steps_among([name])), None)

    @property
    def ranks(self) -> int:
        with self._reading():
            return self.checkpoint.ranks

    def objects(self) -> dict[str, bool]:
        """Return the names of rank 0's objects, and for each whether it is known to be a module."""
        with self._reading():
            return self.read_objects()

    def read_objects(self) -> dict[str, bool]:
        """Return `objects()`, but raise Damaged if rank 0's tree cannot be read."""
        names = names_in(self.checkpoint.manifest(0))
        own = {_OF_THE_JOB} | {name + it for name in names for it in (_BUFFERS, _TRAINED)}
        # DiLoCo registers its module as NAME.model.
        return {
            name: name + _TRAINED in names or name.endswith(".model")
            for name in names
            if name not in own
        }

    def trained_keys(self, name: str) -> set[str]:
        """Return the plain keys of a module's parameters that rank 0 is known to have trained."""
        with self._reading():
            names = [name, name + _BUFFERS, name + _TRAINED]
            state: dict[str, Any] = build(with_only(self.checkpoint.manifest(0), names))
        if state.keys() != set(names):
            return set()
        # The flags are in the order of the parameters, in which tied weights count once. Under FSDP2
        # that order differs, and the DTensors are not counted here.
        keys: dict[object, str] = {}
        for key, node in state[name].items():
            if isinstance(node, TensorNode) and key not in state[name + _BUFFERS]:
                keys.setdefault((node.region, node.offset), whole_state.plain_name(key, ()))
        flags = state[name + _TRAINED]["which"]
        if len(flags) != len(keys):
            return set()
        return {key for key, flag in zip(keys.values(), flags, strict=True) if flag == "1"}

    def export(self, names: Collection[str], export: Export) -> dict[str, Any]:
        """Return these objects' states, with whole tensors and plain names."""
        merged: dict[str, Any] = {}
        # These are the tensors that have been read, by their names in the checkpoint.
        tensors: dict[str, torch.Tensor] = {}
        wrapped_by_us = set()
        with self._reading():
            for rank in range(self.checkpoint.ranks) if export.rank is None else [export.rank]:
                export.on_rank(rank, self.checkpoint.ranks)
                wanted = [*names, *(name + _BUFFERS for name in names)]
                state = self._read(self.checkpoint.manifest(rank), wanted, tensors, export)
                for name in state.keys() & names:
                    if (buffers := state.get(name + _BUFFERS)) is not None:
                        wrapped_by_us.add(name)
                    _merge(merged.setdefault(name, state[name]), state[name], name, buffers or ())
        if unknown := [name for name in names if name not in merged]:
            known = sorted(self.objects())
            raise ConfigError(f"the checkpoint has no state of {unknown}, only of {known}")
        return {name: _plain(merged[name], name, name in wrapped_by_us) for name in names}

    def _read(
        self,
        manifest: Manifest,
        names: Collection[str],
        tensors: dict[str, torch.Tensor],
        export: Export,
    ) -> dict[str, Any]:
        """Return these entries of one rank's state, and add their new tensors to `tensors`."""
        unread = {}

        def whole_tensor(node: TensorNode) -> torch.Tensor:
            if node.path not in tensors:
                shape = self.checkpoint.shape_of(node.path)
                tensor = whole_state.empty_tensor(export.allocate, shape, DTYPES[node.dtype])
                tensors[node.path] = unread[node.path] = tensor
            return tensors[node.path]

        state = build(with_only(manifest, names), whole_tensor, make_sharded=lambda _, whole: whole)
        self.checkpoint.fill(unread, export.on_read)
        return state

    @contextlib.contextmanager
    def _reading(self) -> Iterator[None]:
        try:
            yield
        except Damaged as damage:
            text = f"{self.url} is damaged: {damage}. Choose another one with --step"
            raise ConfigError(text) from None


def all_checkpoints(location: str) -> list[WholeCheckpoint]:
    """Return the checkpoints in any state, or the one that the location itself is."""
    storage, names = _open(location)
    if METADATA in names:
        return [_itself(storage)]
    subfolders = [*subfolders_among(names), *sorted(filter(SET_ASIDE.fullmatch, names))]
    steps = {"": files.steps_among(names)}
    steps |= {subfolder: files.steps_among(storage.list(subfolder)) for subfolder in subfolders}
    found = (Checkpoint.at(storage, folder, step) for folder in steps for step in steps[folder])
    return [WholeCheckpoint(it) for it in found if not _is_foreign(it)]


def choose_checkpoint(location: str, step: int | None) -> WholeCheckpoint | None:
    """Return the checkpoint of this step, or else the one from which a job would resume.

    Return None if no es.Checkpointer has saved there.
    """
    storage, names = _open(location)
    if step is None and METADATA not in names:
        places = subfolder_by_step(storage)
        if (best := best_of(_standings(storage, places))) is not None:
            return WholeCheckpoint(Checkpoint.at(storage, places[best], best))
    complete = [it for it in all_checkpoints(location) if it.checkpoint.is_complete]
    if not complete:
        return None
    for each in complete:
        if each.step == step or (step is None and METADATA in names):
            return each
    missing = "from which a job would resume" if step is None else f"of step {step}"
    steps = ", ".join(map(str, sorted({it.step for it in complete if it.step is not None})))
    raise ConfigError(f"{storage.url} has no checkpoint {missing}. --step takes: {steps}")


def _is_foreign(checkpoint: Checkpoint) -> bool:
    """Return whether the script itself has saved something under the name of a checkpoint."""
    names = checkpoint.size_by_file
    if names and not any(map(files.is_checkpoint_file, names)):
        return True
    if not checkpoint.is_complete or files.proofs_among(names):
        return False
    try:
        return tree_name(0) not in checkpoint.value_names
    except Damaged:
        return False


def _open(location: str) -> tuple[Storage, Collection[str]]:
    storage = Storage(location, RETRY_S).open()
    return storage, storage.list_without_making()


def _itself(storage: Storage) -> WholeCheckpoint:
    parent, _, folder = storage.url.rpartition("/")
    around = Storage(parent or "/", RETRY_S).open()
    return WholeCheckpoint(Checkpoint(around, folder, around.list(folder)))


def _standings(storage: Storage, places: dict[int, str]) -> Iterator[tuple[int, Standing]]:
    for step, subfolder in places.items():
        checkpoint = Checkpoint.at(storage, subfolder, step)
        if checkpoint.was_completed:
            try:
                yield step, checkpoint.standing
            except Damaged:
                # Reading it reports the damage. An export never takes an older step unasked.
                yield step, Standing()


def _merge(merged: Any, new: Any, path: str, buffers: Collection[str] = ()) -> None:
    """Add the keys of one more rank, as of a pipeline stage. Other values are the lowest rank's.

    A tensor must be equal on all ranks, unless its key is among a module's `buffers`.
    """
    if merged is new:
        return
    if isinstance(merged, dict) and isinstance(new, dict):
        for key, item in new.items():
            merged.setdefault(key, item)
            if key not in buffers:
                _merge(merged[key], item, join(path, key))
    elif isinstance(merged, list | tuple) and isinstance(new, list | tuple):
        for index, pair in enumerate(zip(merged, new, strict=False)):
            _merge(*pair, join(path, index))
    elif isinstance(merged, torch.Tensor) and isinstance(new, torch.Tensor):
        is_equal = merged.shape == new.shape and torch.equal(as_bytes(merged), as_bytes(new))
        if not is_equal:
            raise cannot_merge(path, "ranks have different values under this name")


def _plain(state: Any, name: str, is_wrapped_by_us: bool) -> Any:
    """Return the state without the wrappers' prefixes. Our own wrapper adds none."""
    if not isinstance(state, dict) or not all(isinstance(key, str) for key in state):
        return state
    if "flat_param.0" in state:
        raise cannot_merge(name, "its state consists of FSDP1's flat shards")
    wrapped = () if is_wrapped_by_us else whole_state.apparent_wrapped_paths(state)
    return whole_state.with_plain_names(state, wrapped)
