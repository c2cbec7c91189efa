"""Writes a state as safetensors, a torch file or a DCP checkpoint, to a disk or any URL.

The data is streamed, so nothing here copies a whole state. A file that fails is not left behind.
"""

import contextlib
import functools
import json
import logging
import os
import struct
from collections.abc import Callable, Generator, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, BinaryIO

import torch

from everstep.commands.checkpoints.progress import Progress
from everstep.errors import ConfigError
from everstep.replica_groups.checkpoints import dcp_format, files
from everstep.state.layout import as_bytes
from everstep.state.manifest import dtype_name
from everstep.state.snapshot import memory_of
from everstep.storage.file_system import Storage

_BLOCK_BYTES = 8 << 20
_SAFETENSORS_DTYPES = {
    "bool": "BOOL",
    "bfloat16": "BF16",
    "complex64": "C64",
    "float8_e4m3fn": "F8_E4M3",
    "float8_e5m2": "F8_E5M2",
    "float8_e8m0fnu": "F8_E8M0",
    **{f"float{bits}": f"F{bits}" for bits in (16, 32, 64)},
    **{f"int{bits}": f"I{bits}" for bits in (8, 16, 32, 64)},
    **{f"uint{bits}": f"U{bits}" for bits in (8, 16, 32, 64)},
}
_NAMES_SHOWN_MAX = 3

log = logging.getLogger("everstep")


def tensor_bytes(state: Mapping[str, object]) -> int:
    """Return the size of a state's tensors. Its containers may refer to each other."""
    total = 0
    seen = {id(state)}
    waiting: list[Any] = list(state.values())
    while waiting:
        value = waiting.pop()
        if _is_plain_tensor(value):
            total += value.nbytes
        elif isinstance(value, dict | list | tuple) and id(value) not in seen:
            seen.add(id(value))
            waiting += value.values() if isinstance(value, dict) else value
    return total


def named_tensors(state: Mapping[str, object]) -> dict[str, torch.Tensor]:
    """Return what safetensors can hold of a state, by dotted paths. Warn of any other value."""
    leaves = _named_leaves(state)
    tensors = {key: it for key, it in leaves.items() if isinstance(it, torch.Tensor)}
    if not tensors:
        raise ConfigError("safetensors holds only tensors, and there are none. Use --format torch")
    if omitted := [key for key in leaves if key not in tensors]:
        shown = ", ".join(omitted[:_NAMES_SHOWN_MAX])
        text = "safetensors holds only tensors, so %s values are omitted, such as %s. --format torch keeps them"
        log.warning(text, f"{len(omitted):,}", shown)
    return tensors


def write_safetensors(
    storage: Storage, name: str, state: Mapping[str, object], progress: Progress
) -> None:
    """Write the state's tensors under their dotted paths.

    Tied weights are written under each of their names. So `load_state_dict()` misses no key, and
    `from_pretrained()` ties them again.
    """
    # With the largest elements first, each tensor is aligned.
    tensors = dict(sorted(named_tensors(state).items(), key=lambda item: -item[1].element_size()))
    header = _safetensors_header(tensors)

    def blocks() -> Iterator[bytes]:
        yield header
        for tensor in tensors.values():
            data = memory_of(as_bytes(tensor))
            for start in range(0, len(data), _BLOCK_BYTES):
                yield bytes(data[start : start + _BLOCK_BYTES])

    _create(storage, name, blocks, len(header) + tensor_bytes(tensors), progress)


def _safetensors_header(tensors: Mapping[str, torch.Tensor]) -> bytes:
    """Return the header's length and its JSON, which says where each tensor lies behind it."""
    entries: dict[str, object] = {"__metadata__": {"format": "pt"}}
    offset = 0
    for key, tensor in tensors.items():
        dtype = _SAFETENSORS_DTYPES.get(dtype_name(tensor.dtype))
        if dtype is None:
            raise ConfigError(f"safetensors has no {tensor.dtype} for {key}. Use --format torch")
        span = [offset, offset + tensor.nbytes]
        entries[key] = {"dtype": dtype, "shape": list(tensor.shape), "data_offsets": span}
        offset += tensor.nbytes
    text = json.dumps(entries).encode()
    text += b" " * (-len(text) % 8)
    return struct.pack("<Q", len(text)) + text


def write_torch(
    storage: Storage, name: str, state: Mapping[str, object], progress: Progress
) -> None:
    blocks = functools.partial(_written_by, functools.partial(torch.save, state))
    _create(storage, name, blocks, tensor_bytes(state), progress)


def write_dcp(storage: Storage, name: str, state: Mapping[str, object], progress: Progress) -> None:
    """Write the data file `name`, and then the index that makes its directory a checkpoint."""
    leaves = _named_leaves(state)
    entries: dict[str, files.Entry] = {}

    def write_parts(file: BinaryIO) -> None:
        writer = dcp_format.PartWriter(file, on_progress=lambda _: None)
        for key, value in leaves.items():
            if not isinstance(value, torch.Tensor):
                entries[key] = files.Entry(key, None, writer.add(dcp_format.serialized_leaf(value)))
                continue
            tensor = dcp_format.storable(value)
            # torch saves the whole storage of a view.
            if tensor.untyped_storage().nbytes() > tensor.nbytes:
                tensor = tensor.clone()
            entries[key] = files.Entry(key, dcp_format.shard_of(tensor), writer.add(tensor))
        writer.finish()

    blocks = functools.partial(_written_by, write_parts)
    _create(storage, name, blocks, tensor_bytes(state), progress)
    receipt = files.Receipt(files.VERSION, name, tuple(entries.values()))
    paths = {dcp_format.name_of(keys): keys for keys, _ in dcp_format.leaves(state)}
    index = dcp_format.metadata_of([receipt], paths, writer="export")
    _create(storage, files.METADATA, lambda: iter([index]), len(index), progress)


def _is_plain_tensor(value: object) -> bool:
    return type(value) is torch.Tensor and value.layout is torch.strided


def _named_leaves(state: Mapping[str, object]) -> dict[str, Any]:
    """Return the values by their dotted paths. Raise ConfigError unless a flat format holds them."""
    try:
        by_path = dcp_format.leaves(state)
    except RecursionError:
        raise ConfigError(
            "some values refer to each other, so they have no flat names. Use --format torch"
        ) from None
    leaves: dict[str, Any] = {}
    for keys, value in by_path:
        key = dcp_format.name_of(keys)
        if key in leaves:
            raise ConfigError(f"two values would have the name {key}. Use --format torch")
        if isinstance(value, torch.Tensor) and not _is_plain_tensor(value):
            raise ConfigError(f"{key} is sparse or of a tensor subclass. Use --format torch")
        leaves[key] = value
    return leaves


def _create(
    storage: Storage,
    name: str,
    blocks: Callable[[], Iterator[bytes]],
    size: int,
    progress: Progress,
) -> None:
    done_before = progress.done_bytes

    def counted() -> Generator[bytes]:
        # The storage calls this again for each try.
        progress.done_bytes = done_before
        for block in blocks():
            yield block
            progress.add(len(block))

    # A try that has failed leaves its blocks unfinished, and perhaps a thread that waits to write.
    with contextlib.ExitStack() as tries:
        storage.create(name, lambda: tries.enter_context(contextlib.closing(counted())), size)


def _written_by(write: Callable[[BinaryIO], object]) -> Iterator[bytes]:
    """Yield what `write` writes to its file, while it does so on another thread."""
    read_end, write_end = os.pipe()

    def write_and_close() -> None:
        with open(write_end, "wb") as file:
            write(file)

    # If the storage gives up, the pipe closes first, which ends the thread.
    with ThreadPoolExecutor(1) as thread, open(read_end, "rb") as pipe:
        writing = thread.submit(write_and_close)
        yield from iter(functools.partial(pipe.read, _BLOCK_BYTES), b"")
        if (error := writing.exception()) is not None:
            raise ConfigError(f"torch cannot save these objects: {error}") from error
