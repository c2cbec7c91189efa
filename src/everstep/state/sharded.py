"""Handles tensors that are spread over the ranks of a replica group (DTensor).

Each rank sends its local part, and a description of how the tensor is spread. Rank r of a joining
group copies from rank r of another group, which has the same part of the same tensor. The joiner
then builds the tensor on its own mesh.

The description is a ShardedNode in the state's manifest (manifest.py).
"""

import sys
from collections import deque
from collections.abc import Mapping

import torch
import xxhash

from everstep.errors import StateMismatch
from everstep.state.manifest import SCALARS, ShardedNode


def is_sharded(value: object) -> bool:
    """Return whether the value is a DTensor.

    This never imports torch.distributed.tensor: a DTensor can exist only if it is imported already.
    """
    module = sys.modules.get("torch.distributed.tensor")
    return module is not None and isinstance(value, module.DTensor)


def local_of(tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's part of a DTensor, or all of any other tensor, without a copy."""
    local = tensor
    if is_sharded(tensor):
        with torch.no_grad():
            local = tensor.to_local()  # type: ignore[attr-defined]
    # The result of a collective such as `redistribute(async_op=True)` is wrapped in this class, and
    # must be waited for. The docs of `to_local` name the class, but no public module exports it.
    if type(local).__name__ == "AsyncCollectiveTensor":
        local = local.wait()  # type: ignore[attr-defined]
    return local.detach()


def offsets_of(tensor: torch.Tensor) -> tuple[int, ...]:
    """Return where this rank's part begins within a DTensor."""
    (box,) = tensor.__create_chunk_list__()  # type: ignore[attr-defined]
    return tuple(box.offsets)


def sharded_node(tensor: torch.Tensor, part: int = 0) -> ShardedNode:
    """Describe a DTensor whose local part is tensor number `part` of the manifest."""
    return ShardedNode(_spread(tensor), tuple(tensor.shape), tuple(tensor.stride()), part)


class Meshes:
    """Rebuilds a peer's DTensors on the device meshes of this member's own tensors."""

    def __init__(self, local_state: object) -> None:
        # Maps each sharding (see `_spread`) to one of our own tensors that is sharded that way.
        self._templates: dict[str, torch.Tensor] = {}
        self._collect(local_state)

    def build(self, node: ShardedNode, local: object) -> object:
        """Return the DTensor with this local part.

        Raise StateMismatch if none of this member's tensors is sharded as `node` describes.
        """
        template = self._templates.get(node.spread)
        if template is None or not isinstance(local, torch.Tensor):
            raise StateMismatch(
                f"the peer's state has a {node}; no tensor on this member has that sharding"
            )
        tensor: object = type(template).from_local(  # type: ignore[attr-defined]
            local,
            template.device_mesh,  # type: ignore[attr-defined]
            template.placements,  # type: ignore[attr-defined]
            # The check would be a collective, and the peer's ranks agree already.
            run_check=False,
            shape=torch.Size(node.shape),
            stride=node.strides,
        )
        return tensor

    def _collect(self, value: object) -> None:
        if type(value) in SCALARS:
            return
        if is_sharded(value):
            assert isinstance(value, torch.Tensor)
            self._templates.setdefault(_spread(value), value)
        elif isinstance(value, Mapping):
            for item in value.values():
                self._collect(item)
        elif isinstance(value, list | tuple | deque):
            for item in value:
                self._collect(item)


def _spread(tensor: torch.Tensor) -> str:
    """Describe the mesh, this rank's position in it, and the placements.

    An example is "[Shard(0)] on a cuda mesh 4 dp (ranks 1a2b3c4d) at [2]". The hexadecimal number
    is a hash of the mesh's ranks. Two tensors with the same description are divided in the same
    way, and this rank has the same part of both.
    """
    mesh = tensor.device_mesh  # type: ignore[attr-defined]
    # Count the ranks from the mesh's lowest rank. If all groups form one torch.distributed world,
    # the corresponding ranks of two groups have different global numbers.
    relative_ranks = (mesh.mesh - mesh.mesh.min()).tolist()
    ranks = xxhash.xxh3_64_hexdigest(str(relative_ranks).encode())[:8]
    names = "" if mesh.mesh_dim_names is None else f" {'/'.join(mesh.mesh_dim_names)}"
    shape = "x".join(str(size) for size in mesh.mesh.shape)
    coordinate = mesh.get_coordinate()
    placements = ", ".join(map(_placement, tensor.placements))  # type: ignore[attr-defined]
    return (
        f"[{placements}] on a {mesh.device_type} mesh {shape}{names} (ranks {ranks}) "
        f"at {coordinate}"
    )


def _placement(placement: object) -> str:
    fields = (getattr(placement, name, None) for name in ("dim", "reduce_op", "split_factor"))
    arguments = ", ".join(str(value) for value in fields if value is not None)
    return f"{type(placement).__name__}({arguments})"
