"""A device mesh without peers, and sharded tensors on it."""

from collections.abc import Iterator
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.testing._internal.distributed.fake_pg import FakeStore


@pytest.fixture(scope="module")
def mesh() -> Iterator[DeviceMesh]:
    """As rank 1 of four sees it: torch's fake group has no peers, and none are needed here."""
    dist.init_process_group("fake", store=FakeStore(), rank=1, world_size=4)
    yield init_device_mesh("cpu", (4, 1), mesh_dim_names=("shard", "replicate"))
    dist.destroy_process_group()


def spread(local: torch.Tensor, mesh: DeviceMesh, rows: int = 8, first: Any = Shard(0)) -> DTensor:  # noqa: B008
    """A tensor of `rows` rows of which `local` lies here."""
    shape = torch.Size((rows, *local.shape[1:]))
    return DTensor.from_local(
        local, mesh, [first, Replicate()], run_check=False, shape=shape, stride=local.stride()
    )
