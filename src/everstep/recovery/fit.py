"""Checks that a peer's state has the same names, shapes and dtypes as this replica group's state.

The check runs before any tensor data is fetched. Checkpoints are checked by the same rules.
"""

import itertools
from collections.abc import Iterator, Mapping

import torch

from everstep.errors import StateMismatch
from everstep.recovery.layout import join
from everstep.recovery.manifest import Sharded, TensorNode, dtype_name
from everstep.recovery.sharded import is_sharded, local_of, sharded_node

# The maximum number of differences that an error message lists.
NAMED_MAX = 3
# Within these parts of the state, a missing or an extra key is an error.
SAME_KEYS_UNDER = frozenset({"model"})
# A donor that cannot send its state sends `{REFUSAL: reason}` instead.
REFUSAL = "everstep.refusal"
WHY_CHARS_MAX = 2000
# The suffix of the state dict key under which torch stores a module's `get_extra_state()`.
_EXTRA_STATE = "_extra_state"


def check_fit(
    theirs: Mapping[str, object], own: Mapping[str, object], same_keys_under: frozenset[str]
) -> None:
    """Raise StateMismatch if a peer's state does not fit this member's, and list the differences.

    Also raise StateMismatch if the peer could not send its state, and has sent a REFUSAL instead.
    """
    if REFUSAL in theirs:
        raise StateMismatch(f"this group cannot join: {str(theirs[REFUSAL])[:WHY_CHARS_MAX]}")
    if found := misfits(theirs, own, same_keys_under, where="there"):
        raise StateMismatch(f"the peer's state does not fit this member's: {found}")


def misfits(
    theirs: Mapping[str, object],
    own: Mapping[str, object],
    same_keys_under: frozenset[str],
    where: str,
) -> str:
    """Return the first few differences as a message, or "" if `theirs` fits `own`.

    `theirs` is a state in which each tensor is only described, by a TensorNode. `where` names its
    source in the message, for example "in the checkpoint". The rules are:

    - Wherever this member has a tensor, the peer's must have the same shape and dtype. Outside the
      model the peer's may have more rows, as a growing buffer of past samples does.
    - Each top-level part that this member has must be in the peer's state too.
    - Within the parts named in `same_keys_under` (the model), both must have the same names,
      apart from what a script changes while it trains.
    - Elsewhere either side may have extra entries. An optimizer's state is empty before its first
      step, and a script may be about to make a new optimizer.
    - What a module keeps as extra state is not compared.
    """
    differences = _top_differences(theirs, own, same_keys_under, where)
    found = list(itertools.islice(differences, NAMED_MAX + 1))
    if len(found) > NAMED_MAX:
        found[NAMED_MAX] = "and others"
    return "; ".join(found)


def _top_differences(
    theirs: Mapping[str, object],
    own: Mapping[str, object],
    same_keys_under: frozenset[str],
    where: str,
) -> Iterator[str]:
    for name, value in own.items():
        if name not in theirs:
            yield f"{name} is missing {where}"
            continue
        there = theirs[name]
        here = value
        is_exact = name in same_keys_under
        if is_exact and _were_wrapped_alike(theirs, own, name):
            there, here = _without_later_changes(there, here)
        yield from _differences(there, here, name, is_exact, where)


def _were_wrapped_alike(theirs: Mapping[str, object], own: Mapping[str, object], name: str) -> bool:
    """Return whether both modules had equally many parameters when they were wrapped.

    The DDP wrapper's state has a string, "which", with one digit per parameter (engine/reducer.py).
    """
    match theirs.get(f"{name}.trained"), own.get(f"{name}.trained"):
        case {"which": str(there)}, {"which": str(here)}:
            return len(there) == len(here)
    return False


def _without_later_changes(theirs: object, own: object) -> tuple[object, object]:
    """Return two modules' states without the names that training may have added or replaced.

    Pruning renames a weight, and a forward pass may register a mask. This member's script has not
    run that code yet. The module's wrapper compares the names again at the first forward pass.
    """
    if not isinstance(theirs, Mapping) or not isinstance(own, Mapping):
        return theirs, own
    # A layer counts as changed if the peer has a name in it that this member lacks. In such a layer
    # only the names that both have are compared.
    changed_layers = {_layer_of(key) for key in theirs if key not in own}
    kept = [key for key in own if key in theirs or _layer_of(key) not in changed_layers]
    return {key: theirs[key] for key in kept if key in theirs}, {key: own[key] for key in kept}


def _layer_of(key: object) -> str:
    """Return the path of the module that an entry of a state dict belongs to."""
    # torch's parametrizations move "fc.weight" to "fc.parametrizations.weight.original". The
    # leading dot makes the search work for the root module too, whose path is empty.
    path, is_parametrized, _ = f".{key}".partition(".parametrizations.")
    return path if is_parametrized else path.rpartition(".")[0]


def _differences(
    theirs: object, own: object, path: str, is_exact: bool, where: str
) -> Iterator[str]:
    """Yield a sentence for each difference. With `is_exact`, both must have the same names."""
    if isinstance(own, torch.Tensor):
        mine = _describe_own(own)
        there = _describe_theirs(theirs)
        if there != mine and (is_exact or not _has_grown(theirs, own)):
            yield f"{path} is a {mine} here and a {there} {where}"
    elif isinstance(own, Mapping) and isinstance(theirs, Mapping):
        if is_exact:
            yield from (f"{join(path, key)} is missing {where}" for key in own if key not in theirs)
            yield from (f"{join(path, key)} is unknown here" for key in theirs if key not in own)
        for key, value in own.items():
            if key in theirs and not str(key).endswith(_EXTRA_STATE):
                yield from _differences(theirs[key], value, join(path, key), is_exact, where)
    elif isinstance(own, list | tuple) and isinstance(theirs, list | tuple):
        if is_exact and len(own) != len(theirs):
            yield f"{path} has {len(own)} elements here and {len(theirs)} {where}"
        for index, (their_item, own_item) in enumerate(zip(theirs, own, strict=False)):
            yield from _differences(their_item, own_item, join(path, index), is_exact, where)
    elif isinstance(own, Mapping) or (
        is_exact and isinstance(theirs, TensorNode | Sharded | Mapping)
    ):
        yield f"{path} is a {type(own).__name__} here and a {_describe_theirs(theirs)} {where}"


def _has_grown(theirs: object, own: torch.Tensor) -> bool:
    """Return whether the peer's tensor could be this member's with more rows appended."""
    if not isinstance(theirs, TensorNode) or is_sharded(own):
        return False
    if own.numel() == 0:
        return True
    has_same_rows = len(theirs.shape) == own.dim() and theirs.shape[1:] == tuple(own.shape[1:])
    # Slices are compared, because a scalar has no `shape[0]`.
    is_longer = theirs.shape[:1] > tuple(own.shape[:1])
    return has_same_rows and is_longer and theirs.dtype == dtype_name(own.dtype)


def _describe_own(own: torch.Tensor) -> str:
    if is_sharded(own):
        return str(Sharded(sharded_node(own), _describe_own(local_of(own))))
    return f"{dtype_name(own.dtype)} tensor of shape {tuple(own.shape)}"


def _describe_theirs(theirs: object) -> str:
    return str(theirs) if isinstance(theirs, TensorNode | Sharded) else type(theirs).__name__
