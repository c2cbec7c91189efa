"""Checks that a peer's state has the same names, shapes and dtypes as this replica group's state.

A joining group runs the check on its donor's state, before any tensor data is fetched. Checkpoints
are checked by the same rules.
"""

import itertools
from collections.abc import Iterator, Mapping

import torch

from everstep.errors import StateMismatch
from everstep.state.layout import join
from everstep.state.manifest import SCALARS, Sharded, TensorNode, dtype_name
from everstep.state.sharded import is_sharded, local_of, sharded_node

# The maximum number of differences that an error message lists.
NAMED_MAX = 3
# A *part* is a top-level entry of the state. Within the parts named here, a missing or an extra key
# is an error.
SAME_KEYS_UNDER = frozenset({"model"})
# A donor that cannot send its state sends `{REFUSAL: reason}` instead.
REFUSAL = "everstep.refusal"
WHY_CHARS_MAX = 2000
# The suffix of the state dict key under which torch stores a module's `get_extra_state()`.
_EXTRA_STATE = "_extra_state"


def check_fit(
    peer: Mapping[str, object], local: Mapping[str, object], same_keys_under: frozenset[str]
) -> None:
    """Raise StateMismatch if a peer's state does not fit this member's, and list the differences.

    Also raise StateMismatch if the peer could not send its state, and has sent a REFUSAL instead.
    """
    if REFUSAL in peer:
        raise StateMismatch(f"this group cannot join: {str(peer[REFUSAL])[:WHY_CHARS_MAX]}")
    if found := misfits(peer, local, same_keys_under, peer_label="there"):
        raise StateMismatch(f"the peer's state does not match this member's: {found}")


def misfits(
    peer: Mapping[str, object],
    local: Mapping[str, object],
    same_keys_under: frozenset[str],
    peer_label: str,
) -> str:
    """Return the first few differences as a message, or "" if `peer` fits `local`.

    `peer` is a state in which each tensor is only described, by a TensorNode. `peer_label` names
    its source in the message, for example "in the checkpoint". The rules are:

    - Wherever this member has a tensor, the peer's must have the same shape and dtype. Outside the
      model the peer's may have more rows, as a growing buffer of past samples does. If such a
      buffer is still empty here, the peer's may have any shape and dtype.
    - Each top-level part that this member has must be in the peer's state too.
    - Within the parts named in `same_keys_under` (the model), both must have the same names,
      apart from what a script changes while it trains (`_without_later_changes`).
    - Elsewhere either side may have extra entries. An optimizer's state is empty before its first
      step, and a script may be about to make a new optimizer.
    - What a module keeps as extra state is not compared.
    """
    differences = _top_differences(peer, local, same_keys_under, peer_label)
    found = list(itertools.islice(differences, NAMED_MAX + 1))
    if len(found) > NAMED_MAX:
        found[NAMED_MAX] = "and others"
    return "; ".join(found)


def _top_differences(
    peer: Mapping[str, object],
    local: Mapping[str, object],
    same_keys_under: frozenset[str],
    peer_label: str,
) -> Iterator[str]:
    for name, local_part in local.items():
        if name not in peer:
            yield f"{name} is missing {peer_label}"
            continue
        peer_part = peer[name]
        is_exact = name in same_keys_under
        if is_exact and _were_wrapped_alike(peer, local, name):
            peer_part, local_part = _without_later_changes(peer_part, local_part)
        yield from _differences(peer_part, local_part, name, is_exact, peer_label)


def _were_wrapped_alike(peer: Mapping[str, object], local: Mapping[str, object], name: str) -> bool:
    """Return whether both modules had equally many parameters when they were wrapped.

    If so, a name that only one of them has may come from a change during the training. If not, the
    two scripts have built different modules, and every name is compared.

    `es.DistributedDataParallel` adds the part "{name}.trained" to the state. Its string "which" has
    one digit for each parameter that the module had when it was wrapped
    (replica_groups/gradients/reducer.py).
    """
    match peer.get(f"{name}.trained"), local.get(f"{name}.trained"):
        case {"which": str(peer_digits)}, {"which": str(local_digits)}:
            return len(peer_digits) == len(local_digits)
    return False


def _without_later_changes(peer: object, local: object) -> tuple[object, object]:
    """Return two modules' states without the names that training may have added or replaced.

    Suppose the script prunes a layer at step 100. The peer then has "fc.weight_orig" and
    "fc.weight_mask". This member has just started, and still has "fc.weight", since its script has
    not run that code yet. A buffer that a forward pass registers is missing for the same reason.
    So such names are not compared here. The module's wrapper compares them later, at the first
    forward pass.
    """
    if not isinstance(peer, Mapping) or not isinstance(local, Mapping):
        return peer, local
    added = {key for key in peer if key not in local}
    changed_layers = {_layer_of(key) for key in added}
    # A name that the peer lacks counts as replaced only if the peer has added one in that layer.
    replaced = {key for key in local if key not in peer and _layer_of(key) in changed_layers}
    return (
        {key: value for key, value in peer.items() if key not in added},
        {key: value for key, value in local.items() if key not in replaced},
    )


def _layer_of(key: object) -> str:
    """Return the path of the module that an entry of a state dict belongs to."""
    # torch's parametrizations move "fc.weight" to "fc.parametrizations.weight.original". The
    # leading dot makes the search work for the root module too, whose path is empty.
    path, is_parametrized, _ = f".{key}".partition(".parametrizations.")
    return path if is_parametrized else path.rpartition(".")[0]


def _differences(
    peer: object, local: object, path: str, is_exact: bool, peer_label: str
) -> Iterator[str]:
    """Yield a sentence for each difference. With `is_exact`, both must have the same names."""
    if type(local) in SCALARS and not is_exact:
        return
    if isinstance(local, torch.Tensor):
        local_text = _describe_local(local)
        peer_text = _describe_peer(peer)
        if peer_text != local_text and (is_exact or not _has_grown(peer, local)):
            yield f"{path} is a {local_text} here and a {peer_text} {peer_label}"
    elif isinstance(local, Mapping) and isinstance(peer, Mapping):
        if is_exact:
            yield from (
                f"{join(path, key)} is missing {peer_label}" for key in local if key not in peer
            )
            yield from (f"{join(path, key)} is unknown here" for key in peer if key not in local)
        for key, value in local.items():
            if key in peer and not str(key).endswith(_EXTRA_STATE):
                yield from _differences(peer[key], value, join(path, key), is_exact, peer_label)
    elif isinstance(local, list | tuple) and isinstance(peer, list | tuple):
        if is_exact and len(local) != len(peer):
            yield f"{path} has {len(local)} elements here and {len(peer)} {peer_label}"
        for index, (peer_item, local_item) in enumerate(zip(peer, local, strict=False)):
            yield from _differences(peer_item, local_item, join(path, index), is_exact, peer_label)
    elif isinstance(local, Mapping) or (
        is_exact and isinstance(peer, TensorNode | Sharded | Mapping)
    ):
        # The two are of different kinds. Where this member has a mapping, the peer must have one
        # too. With `is_exact`, it is also a difference if the peer has a tensor or a mapping where
        # this member has something else, such as None.
        yield f"{path} is a {type(local).__name__} here and a {_describe_peer(peer)} {peer_label}"


def _has_grown(peer: object, local: torch.Tensor) -> bool:
    """Return whether the peer's tensor could be this member's with more rows appended."""
    if not isinstance(peer, TensorNode) or is_sharded(local):
        return False
    if local.numel() == 0:
        return True
    has_same_row_shape = len(peer.shape) == local.dim() and peer.shape[1:] == tuple(local.shape[1:])
    # Slices are compared, because a scalar has no `shape[0]`.
    is_longer = peer.shape[:1] > tuple(local.shape[:1])
    return has_same_row_shape and is_longer and peer.dtype == dtype_name(local.dtype)


def _describe_local(local: torch.Tensor) -> str:
    if is_sharded(local):
        return str(Sharded(sharded_node(local), _describe_local(local_of(local))))
    return f"{dtype_name(local.dtype)} tensor of shape {tuple(local.shape)}"


def _describe_peer(peer: object) -> str:
    return str(peer) if isinstance(peer, TensorNode | Sharded) else type(peer).__name__
