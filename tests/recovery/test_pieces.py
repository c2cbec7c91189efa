"""A piece of a weight travels with its optimizer's state, since each may be made of the other."""

import torch

from everstep.recovery.chunk_plan import ChunkPlan
from everstep.recovery.pieces import CHUNK_BYTES_LEAST, LiveSnapshot, Pieces, Role


def state_and_roles(value):
    """A weight and its momentum, of three chunks each."""
    weight, momentum = (torch.full((3 * CHUNK_BYTES_LEAST // 4,), value) for _ in range(2))
    roles = {weight.data_ptr(): Role(0, is_weight=True), momentum.data_ptr(): Role(0)}
    return {"model": {"weight": weight}, "optimizer": {"momentum": momentum}}, roles


def begun():
    snapshot = LiveSnapshot.of(*state_and_roles(1.0))
    pieces = Pieces(*state_and_roles(0.0), Pieces.bulk_in_order)
    pieces.begin(snapshot.manifest_bytes)
    return snapshot, pieces


def names(pieces, chunks):
    return [
        (path, low // CHUNK_BYTES_LEAST) for it in chunks for path, low, _ in pieces.name_of(it)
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
    lasting = sorted(pieces.lasting())
    assert names(pieces, lasting) == [("optimizer.momentum", 0), ("model.weight", 0)]
