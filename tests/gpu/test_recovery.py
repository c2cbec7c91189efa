"""A joiner whose tensors are on an emulated GPU takes over live state."""

import dataclasses
from collections.abc import Iterator

import pytest
import torch

from everstep.core.types import QuorumId
from everstep.recovery import Arrival, Meeting, Peer, Place, Snapshot, Transfer
from everstep.replica_groups.collectives.store import HostedStore
from everstep.replica_groups.recovery.relay import RelayedArrival
from everstep.replica_groups.recovery.transports import transport_for
from everstep.state.layout import flatten
from everstep.state.staging import UPLOADS_MAX
from tests.gpu import EMULATED
from tests.replica_groups.engine.joining.rejoining_copies import train
from tests.replica_groups.recovery.wires import Running, fetching, serving
from tests.support.kit.groups import Processes
from tests.support.kit.loop import assert_same_weights
from tests.support.kit.rejoins import with_a_rejoin

pytestmark = EMULATED

CHUNK_BYTES = 64 << 10


def make_state(seed: int, has_stepped: bool) -> dict[str, object]:
    torch.manual_seed(0)
    frozen = torch.randn(100_000).cuda()
    torch.manual_seed(seed)
    net = torch.nn.Sequential(torch.nn.Linear(500, 500), torch.nn.Linear(500, 3)).cuda()
    optimizer = torch.optim.AdamW(net.parameters())
    if has_stepped:
        net(torch.randn(2, 500).cuda()).sum().backward()
        optimizer.step()
    return {
        "model": net.state_dict(),
        "optimizer": optimizer.state_dict(),
        "more": {"frozen": frozen, "on the host": torch.randn(7)},
    }


def tensors_of(state: dict[str, object]) -> dict[str, torch.Tensor]:
    return flatten(state)[1]


def assert_equal(state: dict[str, object], theirs: dict[str, object]) -> None:
    got, wanted = tensors_of(state), tensors_of(theirs)
    assert got.keys() == wanted.keys()
    for path, tensor in wanted.items():
        assert torch.equal(got[path].cpu(), tensor.cpu()), path


@pytest.fixture
def store() -> Iterator[str]:
    with HostedStore() as hosted:
        yield hosted.address


def fetch(kind: str, store: str, theirs: dict[str, object], arrival: Arrival, donors: int = 1):
    transports = [transport_for(kind) for _ in range(1 + donors)]
    try:
        peers = [
            Peer(rank=rank, name=str(rank), address=transport.open(Place(host="127.0.0.1")))
            for rank, transport in enumerate(transports)
        ]
        meeting = Meeting(quorum_id=QuorumId(1, 1), store=store, prefix="recovery")
        transfer = Transfer(
            key="key", rank=0, joiner=peers[0], donors=tuple(peers[1:]), meeting=meeting
        )
        for rank, donor in enumerate(transports[1:], 1):
            snapshot = Snapshot.lend(theirs, CHUNK_BYTES)
            donor.offer(snapshot, [dataclasses.replace(transfer, rank=rank)])
        return transports[0].fetch(transfer, arrival).run()
    finally:
        for transport in transports:
            transport.close()


@pytest.mark.parametrize(("kind", "donors"), [("http", 1), ("http", 3), ("process_group", 1)])
def test_the_state_lands_on_the_gpu_and_the_weights_in_the_joiners_own_tensors(
    store: str, kind: str, donors: int
) -> None:
    theirs, own = make_state(1, has_stepped=True), make_state(2, has_stepped=False)
    arrival = Arrival(own, in_place=True)
    state = fetch(kind, store, theirs, arrival, donors)
    assert_equal(state, theirs)
    got = tensors_of(state)
    for path, tensor in tensors_of(theirs).items():
        assert got[path].device == tensor.device, path
    for path, tensor in tensors_of(own).items():
        assert got[path].data_ptr() == tensor.data_ptr(), path
    # What the joiner had already was not sent.
    frozen_bytes = tensors_of(own)["more.frozen"].nbytes
    assert sum(arrival.report.bytes_from.values()) == arrival.report.total_bytes - frozen_bytes


@pytest.mark.parametrize("has_stepped", [False, True])
def test_a_joiner_that_must_keep_its_tensors_gets_no_second_copy_on_its_gpu(
    store: str, has_stepped: bool
) -> None:
    theirs, own = make_state(1, has_stepped=True), make_state(2, has_stepped)
    state = fetch("http", store, theirs, Arrival(own))
    assert_equal(state, theirs)
    assert_equal(own, make_state(2, has_stepped))
    own_memory = {tensor.data_ptr() for tensor in tensors_of(own).values()}
    kept = {path for path, tensor in tensors_of(state).items() if tensor.data_ptr() in own_memory}
    assert "more.frozen" in kept
    on_gpu = {path for path, tensor in tensors_of(state).items() if tensor.is_cuda}
    new = {path for path, tensor in tensors_of(theirs).items() if tensor.is_cuda}
    assert on_gpu - kept == new - tensors_of(own).keys()


def test_a_few_chunks_of_pinned_memory_are_enough_while_the_gpu_is_busy() -> None:
    theirs, own = make_state(1, has_stepped=True), make_state(2, has_stepped=False)
    snapshot = Snapshot.lend(theirs, CHUNK_BYTES)
    chunks = [b"".join(snapshot.chunk(index)) for index in range(snapshot.chunk_count)]
    assert len(chunks) > 5 * UPLOADS_MAX
    arrival = Arrival(own, in_place=True)
    arrival.begin(snapshot.manifest_bytes)
    digests = [snapshot.digest(index) for index in range(snapshot.chunk_count)]
    before = torch.cuda.host_memory_stats()["allocated_bytes.current"]
    torch.cuda._sleep(500_000_000)
    for index, content in enumerate(chunks):
        for piece in arrival.chunk(index):
            piece[:], content = content[: len(piece)], content[len(piece) :]
        assert arrival.landed(index, digests[index])
    grown = torch.cuda.host_memory_stats()["allocated_bytes.current"] - before
    assert grown <= 2 * UPLOADS_MAX * CHUNK_BYTES
    # Another donor takes over, and the transport checks again what has landed.
    arrival.adopt(snapshot.manifest)
    assert all(arrival.landed(index, digest) for index, digest in enumerate(digests))
    assert_equal(arrival.state(), theirs)


@pytest.mark.parametrize(("join", "states_max"), [("wait", 1.1), ("run_along", 2.5)])
def test_ranks_that_fetch_slices_need_no_more_of_their_gpus_than_those_that_train(
    join: str, states_max: float
) -> None:
    lives = with_a_rejoin(train, "cuda", on=Processes(ranks=2), join=join, backend="nccl")
    member, _, *joiners = seen = [life.seen for life in lives]
    assert_same_weights([each.weights for each in seen])
    assert sum(joiner.fetched_states for joiner in joiners) <= states_max
    assert max(joiner.gpu_peak_bytes for joiner in joiners) <= 1.01 * member.gpu_peak_bytes
    assert all(joiner.landed_in_place[0] for joiner in joiners)


def test_a_relay_passes_on_what_has_landed_on_its_gpu(store: str) -> None:
    theirs, own = make_state(1, has_stepped=True), make_state(2, has_stepped=False)
    with serving() as (relay, url), Running(fetching(url)) as reader:
        fetch("http", store, theirs, RelayedArrival(own, relay.serve, in_place=True))
        assert_equal(reader.wait().state, theirs)


def test_a_second_fetch_keeps_what_has_landed_on_the_gpu(store: str) -> None:
    theirs, own = make_state(1, has_stepped=True), make_state(2, has_stepped=False)
    allocations = {}
    fetch("http", store, theirs, Arrival(own, allocations=allocations))
    second = Arrival(own, allocations=allocations)
    assert_equal(fetch("http", store, theirs, second), theirs)
    assert not second.report.bytes_from
