"""The file in which an agent keeps one rank's final state, and its copy on the disk.

The file has a header, the state's manifest, and the bytes of its tensors (recovery/manifest.py).
The header comes last, so a file whose writer was killed counts as empty. It lives only as long as
its agent, so no later release has to read it.

`python -m everstep.engine.final_state FOLDER FILE...` writes the files of a group's ranks to the
disk. The agent runs that, since it imports no torch (launcher/workers/final_states.py).
"""

import itertools
import os
import struct
import sys
import warnings
from collections.abc import Callable, Mapping
from pathlib import Path

import torch

from everstep.recovery.manifest import DTYPES, Limits, ShardedNode, TensorNode, build, decode
from everstep.recovery.snapshot import Snapshot, memory_of

# The header has the job's step, and the size of the manifest.
_HEADER = struct.Struct("<QQ")
# These parts of a state are Everstep's own.
_OWN_PARTS = ("everstep", "world")

WHERE_IT_IS = (
    "The state_dict() of each model and optimizer is in {path}. To get one file, run: python -m "
    "torch.distributed.checkpoint.format_utils dcp_to_torch {path} {path}.pt"
)


def write(path: str, step: int, snapshot: Snapshot) -> None:
    """Replace the file's content. Raises OSError."""
    manifest = snapshot.manifest_bytes
    starts = list(
        itertools.accumulate(snapshot.manifest.region_bytes, initial=_HEADER.size + len(manifest))
    )
    with open(path, "wb") as file:
        file.write(bytes(_HEADER.size) + manifest)
        for index in range(snapshot.chunk_count):
            places = snapshot.chunks.pieces(index)
            for (region, low, _), piece in zip(places, snapshot.chunk(index), strict=True):
                file.seek(starts[region] + low)
                file.write(piece)
        file.seek(0)
        file.write(_HEADER.pack(step, len(manifest)))


def step_in(path: str) -> int:
    """Return the step of the state in the file, or 0 if it has none."""
    with open(path, "rb") as file:
        step: int = _HEADER.unpack(file.read(_HEADER.size).ljust(_HEADER.size, b"\0"))[0]
    return step


def read(path: str, make_sharded: Callable[[ShardedNode, object], object]) -> dict[str, object]:
    """Return the state in host memory. `make_sharded` makes a DTensor of its local part."""
    with open(path, "rb") as file:
        _, manifest_bytes = _HEADER.unpack(file.read(_HEADER.size))
        manifest = decode(file.read(manifest_bytes), Limits())
        regions = [torch.empty(n, dtype=torch.uint8, device="cpu") for n in manifest.region_bytes]
        for region in regions:
            file.readinto(memory_of(region))

    def make_tensor(node: TensorNode) -> torch.Tensor:
        tensor = torch.empty(0, dtype=DTYPES[node.dtype], device="cpu")
        storage = regions[node.region].untyped_storage()
        return tensor.set_(storage, node.offset, node.shape, node.strides)

    return build(manifest, make_tensor, make_sharded)


def clear(path: str) -> None:
    os.truncate(path, 0)


def save_on_disk(state: Mapping[str, object], folder: Path) -> None:
    """Write the state in the format of torch.distributed.checkpoint, from this process alone."""
    # This import takes a second, and few jobs get here.
    from torch.distributed.checkpoint.state_dict_saver import save

    with warnings.catch_warnings():
        # torch warns that it saves in a single process, which is what is meant.
        warnings.simplefilter("ignore")
        save(dict(state), checkpoint_id=folder, no_dist=True)


def main() -> None:
    folder, *paths = sys.argv[1:]
    is_sharded = False

    def local_part(_: ShardedNode, local: object) -> object:
        nonlocal is_sharded
        is_sharded = True
        return local

    ended = f"the training has ended at step {max(map(step_in, paths))}."
    for rank, path in enumerate(filter(step_in, paths)):
        state = read(path, local_part)
        state = {name: part for name, part in state.items() if name not in _OWN_PARTS}
        if not is_sharded:
            save_on_disk(state, Path(folder))
            print(ended, WHERE_IT_IS.format(path=folder))  # noqa: T201
            return
        save_on_disk(state, Path(folder, f"{os.uname().nodename}-{rank}"))
    if is_sharded:
        print(f"{ended} Each rank's part of the state is in {folder}")  # noqa: T201


if __name__ == "__main__":
    main()
