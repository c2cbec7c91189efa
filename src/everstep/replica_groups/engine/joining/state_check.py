"""Chooses what a joiner's check compares, and finds what it must load afterwards.

A group that catches up contributes only once its state equals its donor's. A *check*, at a step's
vote, compares the state with the donor's chunk by chunk (catching_up.py). `Pieces` receives the
chunks that differ, and records them.

Besides tensors, a part of the state may have *plain values*, such as a counter.
"""

from collections.abc import Callable, Container, Mapping, Sequence

from everstep.replica_groups.recovery.pieces import Pieces
from everstep.state.arrival import ChunkName
from everstep.state.layout import flatten
from everstep.state.sharded import local_of

# If the state is no larger than this, a check digests all of it. That takes a few milliseconds.
DIGESTED_AT_ONCE_BYTES = 32 << 20


def choose_unproven(proven: set[ChunkName]) -> Callable[[Pieces], Sequence[int]]:
    """Return the function that chooses the chunks which a check compares.

    `proven` are the chunks that the joiner has found equal earlier, while the members trained. The
    members wait during a check. So if the state is large, the check skips each proven chunk whose
    first bytes still equal the donor's.
    """

    def choose(pieces: Pieces) -> Sequence[int]:
        if pieces.unknown_parts:
            # The script has yet to register something, so this check cannot succeed anyway.
            return ()
        all_chunks = range(pieces.chunk_count)
        if pieces.report.total_bytes <= DIGESTED_AT_ONCE_BYTES:
            return all_chunks
        # `may_have` is the quick test that a chunk's first bytes still equal the donor's.
        return [
            index
            for index in all_chunks
            if pieces.name_of(index) not in proven or not pieces.may_have(index)
        ]

    return choose


def differing_parts(
    own_state: Mapping[str, object],
    donors_state: Mapping[str, object],
    pieces: Pieces,
    *,
    was_exact: bool,
    new_parts: Container[str],
) -> list[str]:
    """Return the names of the parts that the joiner must load after a check.

    A check goes like this:

    1. The joiner calls `state_dict()` on each of its parts, which gives `own_state`.
    2. The donor's bytes overwrite the tensors of `own_state` wherever the two differ. Those tensors
       and the donor's plain values make up `donors_state`.
    3. The joiner loads the parts that differed from `donors_state`. Overwriting is not enough,
       since `state_dict()` may return clones of the tensors that the part really uses.

    `was_exact` is True if the joiner's state equalled the donor's right after the previous check.
    For the first check, it refers to the moment right after the joiner entered the quorum.

    `new_parts` are the parts that the script has registered since the joiner entered.
    """
    # The joiner is *in sync* if its state was exact, and this check has replaced none of its
    # weights. A plain value that differs then is presumably meant to, such as each group's own
    # loss. So plain values are ignored while the joiner is in sync.
    is_in_sync = was_exact and not pieces.replaced_weights
    differing = []
    for name in own_state:
        if name not in donors_state:
            continue
        # Exception: a new part may still have its initial plain values, so it is always compared.
        compares_values = name in new_parts or not is_in_sync
        if _differs(own_state[name], donors_state[name], pieces, compares_values):
            differing.append(name)
    return differing


def _differs(own_part: object, donors_part: object, pieces: Pieces, compares_values: bool) -> bool:
    """Return whether a registered part of the state must be loaded again after a check.

    It must if the check has changed its tensors or, with `compares_values`, if one of its plain
    values differs.
    """
    assert isinstance(own_part, Mapping)
    assert isinstance(donors_part, Mapping)
    # `flatten` splits a state into its tensors and a tree of all the rest, with the plain values.
    # It takes parts by name, and any name will do here.
    donors_tree, tensors = flatten({"": donors_part})
    # The tensors of `donors_part` are the ones into which the check has written the donor's bytes.
    storages = {local_of(tensor).untyped_storage().data_ptr() for tensor in tensors.values()}
    # `pieces.changed` has the addresses of the storages in which the check has changed a byte.
    if storages & pieces.changed:
        return True
    if not compares_values:
        return False
    own_tree, _ = flatten({"": own_part})
    return donors_tree != own_tree
