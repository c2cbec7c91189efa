"""Checks whether a peer's state fits this member's, before any of its bytes are fetched."""

import itertools
from collections.abc import Iterator, Mapping

import torch

from everstep.errors import StateMismatch
from everstep.recovery.layout import join
from everstep.recovery.manifest import Sharded, TensorNode, dtype_name
from everstep.recovery.sharded import is_sharded, local_of, sharded_node

# An error names at most so many differences.
NAMED_MAX = 3
# Within these parts of the state, a name too few or too many is a mistake.
SAME_KEYS_UNDER = frozenset({"model"})
# torch gives this ending to the names of modules' extra state.
_EXTRA_STATE = "_extra_state"


def check_fit(
    theirs: Mapping[str, object], own: Mapping[str, object], same_keys_under: frozenset[str]
) -> None:
    """Raise StateMismatch, which names what differs, unless a peer's state fits this member's."""
    if found := misfits(theirs, own, same_keys_under, where="there"):
        raise StateMismatch(f"the peer's state does not fit this member's: {found}")


def misfits(
    theirs: Mapping[str, object],
    own: Mapping[str, object],
    same_keys_under: frozenset[str],
    where: str,
) -> str:
    """Return the first differences for people to read, or "" if `theirs` fits `own`.

    `theirs` is a tree with TensorNodes in the place of tensors. `where` says where it is, such as
    "in the checkpoint". The rules are:

    - Wherever this member has a tensor, the peer's must have the same shape and dtype.
    - Each top-level part that this member has must be in the peer's state too.
    - Within the parts named in `same_keys_under` (the model), both must have the same names.
    - Elsewhere either side may have more. The optimizer of a member that has not stepped yet is
      empty, and its script may be about to make another one.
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
        if name in theirs:
            yield from _differences(theirs[name], value, name, name in same_keys_under, where)
        else:
            yield f"{name} is missing {where}"


def _differences(
    theirs: object, own: object, path: str, is_exact: bool, where: str
) -> Iterator[str]:
    """Yield a sentence for each difference. With `is_exact`, both must have the same names."""
    if isinstance(own, torch.Tensor):
        mine = _describe_own(own)
        there = _describe_theirs(theirs)
        if there != mine:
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


def _describe_own(own: torch.Tensor) -> str:
    if is_sharded(own):
        return str(Sharded(sharded_node(own), _describe_own(local_of(own))))
    return f"{dtype_name(own.dtype)} tensor of shape {tuple(own.shape)}"


def _describe_theirs(theirs: object) -> str:
    return str(theirs) if isinstance(theirs, TensorNode | Sharded) else type(theirs).__name__
