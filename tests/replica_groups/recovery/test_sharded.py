"""Tensors that are spread over a group's ranks: the local part travels, and lands in the joiner's local part."""

from typing import Any

import pytest
import torch
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.tensor import DTensor, Replicate, Shard

from everstep.errors import StateMismatch
from everstep.recovery import Snapshot
from everstep.state.arrival import Arrival
from tests.replica_groups.recovery.meshes import mesh, spread
from tests.replica_groups.recovery.wires import fetched, fetching, serving

__all__ = ["mesh"]


def test_the_local_part_travels_and_lands_in_the_joiners(mesh: DeviceMesh) -> None:
    theirs = {
        "model": {"w": spread(torch.arange(8.0).view(2, 4), mesh)},
        "moments": [spread(torch.ones(2, 4), mesh)],
    }
    local = torch.zeros(2, 4)
    own: Any = {"model": {"w": torch.nn.Parameter(spread(local, mesh))}, "moments": []}
    with serving(snapshot := Snapshot.lend(theirs)) as (_, url):
        assert snapshot.total_bytes == 2 * local.nbytes
        state: Any = fetching(url, expected=own, in_place=True).run()
    there = state["model"]["w"]
    assert (there.shape, there.placements) == ((8, 4), (Shard(0), Replicate()))
    assert there.to_local().data_ptr() == local.data_ptr()
    assert torch.equal(local, torch.arange(8.0).view(2, 4))
    # unknown here, as a new optimizer's
    assert torch.equal(state["moments"][0].to_local(), torch.ones(2, 4))
    own["model"]["w"].data.copy_(there)  # as load_state_dict does


def test_a_tensor_that_is_spread_in_another_way_does_not_fit(mesh: DeviceMesh) -> None:
    theirs = spread(torch.ones(2, 4), mesh)
    others = [
        spread(torch.ones(2, 4), mesh, rows=6),
        spread(torch.ones(2, 4), mesh, first=Replicate()),
    ]
    others.append(spread(torch.ones(2, 4), init_device_mesh("cpu", (4, 1))))
    with serving(Snapshot.lend({"model": {"w": theirs}})) as (_, url):
        for own in (*others, torch.ones(2, 4), torch.ones(8, 4)):
            with pytest.raises(
                StateMismatch,
                match=r"model.w is a .* here and a tensor of shape .* spread \[Shard\(0\)",
            ):
                fetched(url, expected={"model": {"w": own}})


def test_a_spread_tensor_that_has_no_like_at_the_joiner_is_refused(mesh: DeviceMesh) -> None:
    with serving(
        Snapshot.lend({"model": {}, "optimizer": {"m": spread(torch.ones(2, 4), mesh)}})
    ) as (_, url):
        with pytest.raises(StateMismatch, match="no tensor on this member has that sharding"):
            fetched(url, expected={"model": {}, "optimizer": {}})


def test_it_arrives_over_a_transport_of_ones_own(mesh: DeviceMesh) -> None:
    snapshot = Snapshot.lend({"model": {"w": spread(torch.arange(8.0).view(2, 4), mesh)}})
    local = torch.zeros(2, 4)
    own = {"model": {"w": spread(local, mesh)}}
    arrival = Arrival(own, in_place=True)
    arrival.begin(snapshot.manifest_bytes)
    arrival.chunk(0)[0][:] = snapshot.chunk(0)[0]
    assert arrival.landed(0, snapshot.digest(0))
    state: Any = arrival.state()
    assert isinstance(state["model"]["w"], DTensor)
    assert torch.equal(local, torch.arange(8.0).view(2, 4))


def test_the_result_of_an_asynchronous_collective_is_waited_for(mesh: DeviceMesh) -> None:
    parts = spread(torch.arange(8.0).view(2, 4), mesh)
    whole = parts.redistribute(placements=[Replicate(), Replicate()], async_op=True)
    assert type(whole.to_local()) is not torch.Tensor
    own = {"spread": spread(torch.zeros(8, 4), mesh, first=Replicate()), "plain": torch.zeros(8, 4)}
    with serving(Snapshot.lend({"model": {"spread": whole, "plain": whole.to_local()}})) as (
        _,
        url,
    ):
        state: Any = fetched(url, expected={"model": own})
    # The fake group may leave any bits in the result, so they are compared as integers.
    bits = whole.to_local().view(torch.int32)
    assert torch.equal(state["model"]["spread"].to_local().view(torch.int32), bits)
    assert torch.equal(state["model"]["plain"].view(torch.int32), bits)
