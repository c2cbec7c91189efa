"""Reduces a state to plain values and tensors, so that an in-memory checkpoint needs no pickle.

Any other value, such as a DTensor or an instance of the script's own class, becomes a `Tagged`: a
`tag` that says what it was, and its `content`. decoder.py reverses that at a resume.

An object that occurs several times is stored once, and references stand for it elsewhere
(references.py). How far that goes depends on the `_Scope`.
"""

import collections
import enum
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy
import torch
from torch.utils.data import DataLoader, Dataset, Sampler

from everstep.errors import ConfigError
from everstep.state import random_state
from everstep.state.contents import classes, dtensors, tags
from everstep.state.contents.adapters import adapter_of
from everstep.state.layout import join
from everstep.state.manifest import DEPTH_MAX, SCALARS, Tagged
from everstep.state.nested import shallow_copy
from everstep.state.sharded import is_sharded, local_of
from everstep.state.stateful import has_state_dict
from everstep.torch_private.subclasses import has_own_memory, sparse_parts

DICTS = (dict, collections.OrderedDict, collections.Counter)
SEQUENCES = (list, tuple, collections.deque)
_PLAIN = SCALARS | {set, frozenset, bytearray, complex, range, torch.Size, numpy.ndarray}
# These containers stay shared. The decoder can create them empty, and fill them later.
SHARED_CONTAINERS = (*DICTS, list, set)

_CANNOT_SAVE = (
    "{} is a {}, which cannot be saved. Keep it out of the saved objects, or give the object that "
    "holds it a state_dict() and a load_state_dict() that leave it out"
)
_NESTED_LOADER = (
    "{} is a {}, which cannot be saved within another object. Pass it under a name of its own, or "
    "only pass its loader to memory.enumerate()"
)


class _Scope(enum.IntEnum):
    """What the value that is being encoded belongs to. Within it, the scope can only rise."""

    # The script's own data, which the decoder restores in place. Containers are shared too.
    DATA = enum.auto()
    # The argument of a loader, such as `load_state_dict()`. That must get complete objects, and
    # containers other than those which it is about to overwrite.
    STATE = enum.auto()
    # A value whose pieces a resize moves between ranks, so each piece needs its own copies.
    DIVISIBLE = enum.auto()


class _Place(NamedTuple):
    """Where the encoded state has a container's first occurrence."""

    parent: Any
    key: object
    # This keeps the container's id in use.
    original: object


class Encoder:
    """Encodes one state. The result shares the tensors' memory with it."""

    def __init__(self, *, calls_state_dict: bool = True) -> None:
        """Without `calls_state_dict`, nested objects with `state_dict()` get an empty content.

        That is for checks that must not call that method, since it may be a collective.
        """
        self._calls_state_dict = calls_state_dict
        self.dtensors: list[torch.Tensor] = []
        # A restarted script must have its own value at each of these paths.
        self.required_paths: list[str] = []
        # This has each object's number by id. It holds the object too, so that no id is used twice.
        self._numbers: dict[int, tuple[int, object]] = {}
        # The objects with these numbers contain the value that is being encoded.
        self._enclosing: set[int] = set()
        # The objects with these numbers have been encoded completely.
        self._defined: set[int] = set()
        self._shards = 0
        # An enclosing container has the objects with these ids among its later members. Defining
        # them there keeps the result flat, however many objects refer to each other.
        self._upcoming: set[int] = set()
        # These have the containers by id. The first occurrence gets a tag if there is a second.
        self._places: dict[int, _Place] = {}
        self._shared: dict[int, tags.SharedTag] = {}

    def encode(self, value: Any, path: str = "") -> Any:
        """Return the encoded value. Raises ConfigError with the path of what cannot be saved."""
        # Each result is complete in itself. Only the objects' numbers last from call to call.
        self._enclosing, self._defined, self._upcoming = set(), set(), set()
        self._places, self._shared = {}, {}
        encoded = self._encode(value, path, 0, _Scope.DATA)
        for identity, tag in self._shared.items():
            parent, key, _ = self._places[identity]
            parent[key] = Tagged(tag, parent[key])
        return encoded

    def _encode(self, value: Any, path: str, depth: int, scope: _Scope) -> Any:
        kind = type(value)
        if kind in _PLAIN or issubclass(kind, numpy.generic):
            return value
        if depth > DEPTH_MAX:
            raise ConfigError(
                f"{path[:200]}… is nested deeper than {DEPTH_MAX}, or contains itself"
            )
        if kind is Tagged:
            if isinstance(value.tag, tags.FlatShardTag) or getattr(value.tag, "shard", None):
                self._shards += 1
            scope = max(scope, _scope_of(value))
            return Tagged(value.tag, self._encode(value.content, path, depth, scope))
        if kind in DICTS or kind in SEQUENCES:
            return self._container(value, path, depth + 1, scope)
        if issubclass(kind, classes.WITHOUT_STATE):
            self.required_paths.append(path)
            return Tagged(tags.ReferenceTag(classes.name_of(value)), None)
        if issubclass(kind, torch.Tensor):
            return self._tensor(value, path, depth)
        return self._other(value, path, depth, scope)

    def _container(self, value: Any, path: str, depth: int, scope: _Scope) -> object:
        is_dict = type(value) in DICTS
        # Another thread of the script may be changing the container, so only copies are read.
        encoded: Any = shallow_copy(value) if is_dict else list(value)
        members = list(encoded.values() if is_dict else encoded)
        if SCALARS.issuperset(map(type, members)):
            return value
        is_data = scope is _Scope.DATA
        own = set(map(id, members)).difference(self._upcoming) if is_data else set()
        self._upcoming |= own
        # A tuple or a deque is built from the list, so its members cannot get tags afterwards.
        can_share = is_data and type(encoded) is type(value)
        for key, item in list(encoded.items()) if is_dict else enumerate(members):
            if id(item) in own:
                self._upcoming.discard(id(item))
            if can_share and type(item) in SHARED_CONTAINERS:
                if id(item) in self._places:
                    tag = tags.SharedTag(classes.name_of(type(item)), self._number_of(item))
                    self._shared[id(item)] = tag
                    encoded[key] = Tagged(tag, None)
                    continue
                self._places[id(item)] = _Place(encoded, key, item)
            encoded[key] = self._encode(item, join(path, key), depth, scope)
        return encoded if type(encoded) is type(value) else sequence_like(value, encoded)

    def _number_of(self, value: object) -> int:
        return self._numbers.setdefault(id(value), (len(self._numbers), value))[0]

    def _tensor(self, tensor: Any, path: str, depth: int) -> object:
        """Reduce a DTensor, a subclass or a sparse tensor to plain tensors. Keep any other."""
        if is_sharded(tensor):
            self.dtensors.append(tensor)
            self._shards += 1
            return Tagged(dtensors.describe(tensor), self._tensor(local_of(tensor), path, depth))
        if type(tensor) not in (torch.Tensor, torch.nn.Parameter):
            return self._subclass(tensor, path, depth)
        if parts := sparse_parts(tensor):
            layout = "coo" if tensor.is_sparse else "csr"
            is_coalesced = tensor.is_sparse and tensor.is_coalesced()
            return Tagged(tags.SparseTag(layout, tuple(tensor.shape), is_coalesced), parts)
        return tensor

    def _subclass(self, tensor: Any, path: str, depth: int) -> object:
        # This turns a pending collective, and most subclasses of Parameter, into plain tensors.
        if type(plain := local_of(tensor)) is torch.Tensor:
            return plain
        content = subclass_content(tensor)
        if content is None:
            raise ConfigError(
                f"{path} is a {type(tensor).__name__}, which cannot be saved. Give that class "
                "__tensor_flatten__() and __tensor_unflatten__()"
            )
        tag = tags.SubclassTag(classes.name_of(type(tensor)), tuple(tensor.shape), tensor.stride())
        return Tagged(tag, self._encode(content, path, depth, _Scope.DIVISIBLE))

    def _other(self, value: Any, path: str, depth: int, scope: _Scope) -> Tagged:
        kind = type(value)
        if kind is collections.defaultdict:
            factory = classes.name_of(value.default_factory) if value.default_factory else ""
            content = self._encode(dict(value), path, depth, scope)
            return Tagged(tags.DefaultDictTag(factory), content)
        if random_state.is_generator(value) or has_state_dict(value):
            self.required_paths.append(path)
        if random_state.is_generator(value):
            return Tagged(tags.GeneratorTag(), random_state.get_state(value))
        if conversion := classes.conversion_of(kind):
            description = self._encode(conversion.describe(value), path, depth, _Scope.DIVISIBLE)
            return Tagged(tags.ConstantTag(classes.name_of(kind)), description)

        # The loop restores these itself, and loading them again would change the next epoch.
        if issubclass(kind, DataLoader | Dataset | Sampler) and has_state_dict(value):
            raise ConfigError(_NESTED_LOADER.format(path, kind.__name__))
        return self._instance(value, path, depth, scope)

    def _instance(self, value: Any, path: str, depth: int, scope: _Scope) -> Tagged:
        number = self._number_of(value)
        tag = tags.InstanceTag(classes.name_of(type(value)), number)
        is_defined = number in self._defined and scope is not _Scope.DIVISIBLE
        # The decoder can refer to an object before it is filled only if it consists of attributes.
        is_upcoming = (
            scope is _Scope.DATA
            and id(value) in self._upcoming
            and not (has_state_dict(value) or isinstance(value, Mapping | Sequence))
        )
        is_unread = has_state_dict(value) and not self._calls_state_dict
        if number in self._enclosing or is_defined or is_upcoming or is_unread:
            return Tagged(tag, {})
        self._enclosing.add(number)
        shards_before = self._shards
        content = instance_content(value, path)
        content = {key: self._encode(it, path, depth + 1, scope) for key, it in content.items()}
        self._enclosing.remove(number)
        # A resize must see the shards of a module or an optimizer wherever that occurs.
        is_sharded_state = "state" in content and self._shards > shards_before
        if scope is not _Scope.DIVISIBLE and not is_sharded_state:
            self._defined.add(number)
        return Tagged(tag, content)


def _scope_of(value: Tagged) -> _Scope:
    if isinstance(value.tag, tags.DataTag | tags.FoundTag):
        return _Scope.DATA
    if isinstance(value.tag, tags.OptimizerTag | tags.EngineTag):
        return _Scope.DIVISIBLE
    return _Scope.STATE


def sequence_like(original: Any, items: list[Any]) -> Any:
    if type(original) is collections.deque:
        return collections.deque(items, original.maxlen)
    return type(original)(items)


def subclass_content(tensor: Any) -> dict[str, Any] | None:
    """Return what a tensor subclass consists of, or None if its data cannot be reached."""
    if hasattr(tensor, "__tensor_flatten__"):
        names, context = tensor.__tensor_flatten__()
        return {"tensors": {name: getattr(tensor, name) for name in names}, "context": context}
    if has_own_memory(tensor):
        return {"data": tensor.as_subclass(torch.Tensor), "attributes": dict(vars(tensor))}
    return None


def instance_content(value: Any, path: str) -> dict[str, Any]:
    """Return what an object consists of. Raise ConfigError if that cannot be known."""
    kind = type(value)
    if has_state_dict(value):
        return {"state": adapter_of(value).state()}
    is_plain = classes.new_instance(kind) is not None
    if not issubclass(kind, Mapping | Sequence):
        if not is_plain:
            raise ConfigError(_CANNOT_SAVE.format(path, kind.__name__))
        return {"attributes": classes.attributes_of(value)}

    # With `__getstate__`, a class says that its attributes cannot simply be copied. Those of an
    # OmegaConf node include its parent.
    has_internals = any("__getstate__" in vars(base) for base in kind.__mro__[:-1])
    attributes = {} if has_internals else classes.attributes_of(value)
    if is_plain and attributes and not issubclass(kind, dict | list):
        return {"attributes": attributes}
    try:
        items = dict(value.items()) if issubclass(kind, Mapping) else list(value)
    except Exception as error:
        # The script's class may raise anything, as a config does for a missing value.
        raise ConfigError(f"the items of {path} cannot be read: {error}") from error
    if isinstance(items, dict):
        attributes = {name: it for name, it in attributes.items() if name not in items}
    return {"items": items, "attributes": attributes}
