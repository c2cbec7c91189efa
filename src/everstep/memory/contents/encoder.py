"""Reduces a state to plain values and tensors, so that an in-memory checkpoint needs no pickle.

Any other value, such as a DTensor or an instance of the script's own class, becomes a `Tagged`: a
`tag` that says what it was, and its `content`. decoder.py reverses that at a resume.
"""

import collections
import copy
from collections.abc import Mapping, Sequence
from typing import Any

import numpy
import torch
from torch.utils.data import DataLoader, Dataset, Sampler

from everstep.errors import ConfigError
from everstep.memory import random_state
from everstep.memory.contents import classes, dtensors, tags
from everstep.memory.contents.adapters import adapter_of
from everstep.state.layout import join
from everstep.state.manifest import DEPTH_MAX, SCALARS, Tagged
from everstep.state.sharded import is_sharded, local_of
from everstep.state.stateful import has_state_dict
from everstep.torch_private.subclasses import has_own_memory, sparse_parts

DICTS = (dict, collections.OrderedDict, collections.Counter)
SEQUENCES = (list, tuple, collections.deque)
_PLAIN = SCALARS | {set, frozenset, bytearray, complex, range, torch.Size, numpy.ndarray}

_CANNOT_SAVE = (
    "{} is a {}, which cannot be saved. Keep it out of the saved objects, or give the object that "
    "holds it a state_dict() and a load_state_dict() that leave it out"
)
_NESTED_LOADER = (
    "{} is a {}, which cannot be saved within another object. Pass it under a name of its own, or "
    "only pass its loader to memory.enumerate()"
)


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

    @property
    def instances(self) -> list[object]:
        """The objects that were found within the state."""
        return [instance for _, instance in self._numbers.values()]

    def encode(self, value: Any, path: str = "", depth: int = 0) -> Any:
        """Return the encoded value. Raises ConfigError with the path of what cannot be saved."""
        kind = type(value)
        if kind in _PLAIN or issubclass(kind, numpy.generic):
            return value
        if depth > DEPTH_MAX:
            raise ConfigError(
                f"{path[:200]}… is nested deeper than {DEPTH_MAX}, or contains itself"
            )
        if kind is Tagged:
            return Tagged(value.tag, self.encode(value.content, path, depth))
        if kind in DICTS or kind in SEQUENCES:
            return self._container(value, path, depth + 1)
        if issubclass(kind, classes.WITHOUT_STATE):
            self.required_paths.append(path)
            return Tagged(tags.ReferenceTag(classes.name_of(value)), None)
        if issubclass(kind, torch.Tensor):
            return self._tensor(value, path, depth)
        return self._other(value, path, depth)

    def _container(self, value: Any, path: str, depth: int) -> object:
        is_dict = type(value) in DICTS
        if SCALARS.issuperset(map(type, value.values() if is_dict else value)):
            return value
        if not is_dict:
            items = [self.encode(it, join(path, index), depth) for index, it in enumerate(value)]
            return sequence_like(value, items)
        # The copy has the attributes that torch attaches to a module's state dict.
        encoded = copy.copy(value)
        for key, item in value.items():
            encoded[key] = self.encode(item, join(path, key), depth)
        return encoded

    def _tensor(self, tensor: Any, path: str, depth: int) -> object:
        """Reduce a DTensor, a subclass or a sparse tensor to plain tensors. Keep any other."""
        if is_sharded(tensor):
            self.dtensors.append(tensor)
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
        return Tagged(tag, self.encode(content, path, depth))

    def _other(self, value: Any, path: str, depth: int) -> Tagged:
        kind = type(value)
        if kind is collections.defaultdict:
            factory = classes.name_of(value.default_factory) if value.default_factory else ""
            return Tagged(tags.DefaultDictTag(factory), self.encode(dict(value), path, depth))
        if random_state.is_generator(value) or has_state_dict(value):
            self.required_paths.append(path)
        if random_state.is_generator(value):
            return Tagged(tags.GeneratorTag(), random_state.get_state(value))
        if conversion := classes.conversion_of(kind):
            description = self.encode(conversion.describe(value), path, depth)
            return Tagged(tags.ConstantTag(classes.name_of(kind)), description)

        # The loop restores these itself, and loading them again would change the next epoch.
        if issubclass(kind, DataLoader | Dataset | Sampler) and has_state_dict(value):
            raise ConfigError(_NESTED_LOADER.format(path, kind.__name__))
        number, _ = self._numbers.setdefault(id(value), (len(self._numbers), value))
        tag = tags.InstanceTag(classes.name_of(kind), number)
        # In a reference cycle, such as a child that points to its parent, the number suffices.
        if number in self._enclosing or (has_state_dict(value) and not self._calls_state_dict):
            return Tagged(tag, {})
        self._enclosing.add(number)
        content = instance_content(value, path)
        content = {key: self.encode(it, path, depth + 1) for key, it in content.items()}
        self._enclosing.remove(number)
        return Tagged(tag, content)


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
