"""A piece of a weight travels with its optimizer's state, since each may be made of the other."""

import torch

from everstep.replica_groups.recovery.pieces import LIVE_CHUNK_BYTES_MIN, LiveSnapshot, Pieces, Role
from everstep.state.chunk_plan import ChunkPlan


def state_and_roles(value):
    """A weight and its momentum, of three chunks each."""
    weight, momentum = (torch.full((3 * LIVE_CHUNK_BYTES_MIN // 4,), value) for _ in range(2))
    roles = {weight.data_ptr(): Role(0, is_weight=True), momentum.data_ptr(): Role(0)}
    return {"model": {"weight": weight}, "optimizer": {"momentum": momentum}}, roles


def begun(joiners_value=0.0):
    snapshot = LiveSnapshot.of(*state_and_roles(1.0))
    pieces = Pieces(*state_and_roles(joiners_value), Pieces.bulk_in_order)
    pieces.begin(snapshot.manifest_bytes)
    return snapshot, pieces


def names(pieces, chunks):
    return [
        (path, low // LIVE_CHUNK_BYTES_MIN) for it in chunks for path, low, _ in pieces.name_of(it)
    ]


def test_a_donor_is_asked_for_each_piece_of_a_weight_right_after_that_of_its_momentum():
    _, pieces = begun()
    plan = ChunkPlan(pieces.wanted(), donor_count=1)
    plan.appoint(0)
    asked = []
    while work := plan.claim(0, now=0.0):
        asked += work.chunks
    paths = ("optimizer.momentum", "model.weight")
    assert names(pieces, asked) == [(path, piece) for piece in range(3) for path in paths]


def test_a_piece_whose_partner_was_cut_off_is_fetched_again():
    snapshot, pieces = begun()
    for index in pieces.wanted()[:3]:
        pieces.chunk(index)[0][:] = snapshot.chunk(index)[0]
        assert pieces.landed(index, snapshot.digest(index))
    lasting = sorted(pieces.fetched_that_count_as_done())
    assert names(pieces, lasting) == [("optimizer.momentum", 0), ("model.weight", 0)]


def test_a_group_peers_chunk_counts_as_done_only_after_its_check():
    _, pieces = begun()
    pieces.chunk(0)
    pieces.filled(0)
    assert not pieces.fetched_that_count_as_done()
    pieces.verified(0)
    assert pieces.fetched_that_count_as_done() == {0}


def test_a_group_peers_chunk_is_checked_before_the_own_slice_is_complete():
    plan = ChunkPlan(100, donor_count=1, group_peer_of={7: 1})
    plan.appoint(0)
    plan.record_arrival_from(1, b"digest", needs_check=True)
    assert plan.claim(0, now=0.0) == (range(7, 8), True)


def test_ranks_with_a_sharded_optimizer_put_a_weight_into_the_same_slices():
    def lots(number):
        state, roles = state_and_roles(0.0)
        roles = {address: role._replace(parameter=number) for address, role in roles.items()}
        pieces = Pieces(state, roles, Pieces.bulk_in_order)
        pieces.begin(LiveSnapshot.of(state, roles).manifest_bytes)
        found = [pieces.lot_of(index, pieces.name_of(index)) for index in range(6)]
        return {"momentum": found[:3], "weight": found[3:]}

    assert lots(0)["weight"] == lots(4)["weight"] == lots(Role().parameter)["weight"]
    assert lots(4)["momentum"] == lots(4)["weight"]


# ---- a script may offload a tensor during a pass, which frees its storage


def offload(state):
    state["optimizer"]["momentum"].untyped_storage().resize_(0)


def test_a_chunk_that_found_no_memory_counts_neither_as_equal_nor_as_fetched():
    snapshot, pieces = begun()
    offload(pieces.expected)
    for index in pieces.wanted():
        pieces.chunk(index)[0][:] = snapshot.chunk(index)[0]
        assert pieces.landed(index, snapshot.digest(index))
    assert not pieces.equal
    assert {path for path, _ in names(pieces, pieces.fetched)} == {"model.weight"}


def test_a_joiner_does_not_have_a_chunk_whose_storage_is_freed():
    snapshot, pieces = begun(joiners_value=1.0)
    index = pieces.wanted()[0]
    assert pieces.may_have(index)
    assert pieces.own_digest(index) == snapshot.digest(index)
    offload(pieces.expected)
    assert not pieces.may_have(index)
    assert pieces.own_digest(index) != snapshot.digest(index)


def test_the_end_of_a_fetch_does_not_allocate_a_freed_storage_again():
    _, pieces = begun()
    offload(pieces.expected)
    pieces.state()
    assert pieces.expected["optimizer"]["momentum"].untyped_storage().nbytes() == 0


def test_a_donor_whose_storage_is_freed_confirms_no_chunk_of_zeros():
    state, roles = state_and_roles(0.0)
    # Each chunk begins with zeros, as those of a sparse state do.
    state["optimizer"]["momentum"][LIVE_CHUNK_BYTES_MIN // 8 :: LIVE_CHUNK_BYTES_MIN // 4] = 1.0
    snapshot = LiveSnapshot.of(state, roles)
    pieces = Pieces(*state_and_roles(0.0), Pieces.bulk_in_order)
    pieces.begin(snapshot.manifest_bytes)
    offload(state)
    index = pieces.wanted()[0]
    assert pieces.may_have(index)
    assert pieces.own_digest(index) != snapshot.digest(index)
