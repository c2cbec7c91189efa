"""Describes how a DTensor is divided, and rebuilds it on the mesh of a restarted rank.

An in-memory checkpoint stores the local shard with this description, its *tag*. A DeviceMesh has
process groups and cannot be stored, so a resume takes the matching mesh of the script's tensors.
"""

from collections.abc import Iterable, MutableMapping
from typing import Any

import numpy
import torch
import torch.distributed as dist
import xxhash
from torch.utils.weak import WeakIdKeyDictionary

from everstep.errors import StateMismatch
from everstep.state.contents import tags
from everstep.torch_private.subclasses import dtensor_around

_KINDS = {
    "Shard": "shard",
    "_StridedShard": "shard",
    "Replicate": "replicate",
    "Partial": "partial",
}

# Listing a mesh's ranks takes milliseconds in a large job, and thousands of tensors share a mesh.
_described: MutableMapping[Any, dict[int | None, tags.Mesh]] = WeakIdKeyDictionary()


def describe(tensor: Any) -> tags.DTensorTag:
    placements = tuple(map(_describe_placement, tensor.placements))
    mesh = _describe_mesh(tensor.device_mesh)
    return tags.DTensorTag(mesh, placements, tuple(tensor.shape), tuple(tensor.stride()))


class Builder:
    """Makes DTensors on the meshes of the script's `existing` DTensors."""

    def __init__(self, existing: Iterable[Any]) -> None:
        self._meshes: dict[tags.Mesh, Any] = {}
        self._placements: dict[tags.MeshPlacement, Any] = {}
        for tensor in existing:
            self._meshes.setdefault(_describe_mesh(tensor.device_mesh), tensor.device_mesh)
            self._placements |= {_describe_placement(it): it for it in tensor.placements}

    def build(self, tag: tags.DTensorTag, local: torch.Tensor, path: str) -> torch.Tensor:
        """Return the DTensor. Its local tensor stays on its device, which may not be the mesh's."""
        if tag.mesh not in self._meshes:
            here = " and ".join(map(_text_of, self._meshes)) or "no mesh"
            raise StateMismatch(
                f"{path} is sharded on {_text_of(tag.mesh)} in the checkpoint, and the script's "
                f"objects use {here}"
            )
        placements = tuple(self._placement(it, path) for it in tag.placements)
        return dtensor_around(local, self._meshes[tag.mesh], placements, tag.shape, tag.strides)

    def _placement(self, tag: tags.MeshPlacement, path: str) -> object:
        # A script without DTensors should not pay for this import.
        from torch.distributed.tensor import Partial, Replicate, Shard

        if tag in self._placements:
            return self._placements[tag]
        # An optimizer's state may be placed unlike any parameter.
        match tag:
            case tags.MeshPlacement(kind="replicate"):
                return Replicate()
            case tags.MeshPlacement(kind="partial"):
                return Partial(tag.reduce_op)
            case tags.MeshPlacement(kind="shard", split_factor=None):
                return Shard(tag.dim)
        raise StateMismatch(f"{path} has {tag} in the checkpoint, unlike any tensor of the script")


def _describe_mesh(mesh: Any) -> tags.Mesh:
    # After a restart within the process, torch's caches may give a tensor the mesh of an earlier
    # attempt. Its coordinate is that of the rank which this process had then.
    rank = dist.get_rank() if dist.is_initialized() else None
    by_rank = _described.setdefault(mesh, {})
    if rank not in by_rank:
        ranks = mesh.mesh.cpu().numpy().astype("<i8")
        coordinate = mesh.get_coordinate()
        if rank is not None:
            coordinate = next(iter(numpy.argwhere(ranks == rank).tolist()), None)
        by_rank[rank] = tags.Mesh(
            shape=ranks.shape,
            names=tuple(mesh.mesh_dim_names) if mesh.mesh_dim_names else None,
            ranks=xxhash.xxh3_64_intdigest(ranks.tobytes()),
            coordinate=None if coordinate is None else tuple(coordinate),
        )
    return by_rank[rank]


def _describe_placement(placement: object) -> tags.MeshPlacement:
    name = type(placement).__name__
    return tags.MeshPlacement(
        kind=_KINDS.get(name, name),
        dim=getattr(placement, "dim", 0),
        split_factor=getattr(placement, "split_factor", None),
        reduce_op=getattr(placement, "reduce_op", ""),
    )


def _text_of(mesh: tags.Mesh) -> str:
    names = f" named {mesh.names}" if mesh.names else ""
    return f"a mesh of shape {mesh.shape}{names} at {mesh.coordinate}"
