"""Rebuilds the script's values when an in-memory checkpoint is loaded.

encoder.py has stored whatever is not plain data as a `Tagged`: a `tag` that says what it was, and
its `content`. Each saved value is decoded beside the *current* one, which the restarted script has
at the same path. An object that exists there is restored in place, since the script may refer to
it.

An object that occurs several times is first *bound*: the decoder chooses the script's object, or
makes an empty one. From then on references yield that object, although it may be filled only later.
"""

import collections
import functools
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from everstep.errors import StateMismatch
from everstep.state import random_state
from everstep.state.contents import classes, dtensors, references, tags
from everstep.state.contents.adapters import adapter_of, load_completely
from everstep.state.contents.differences import NewKeys
from everstep.state.contents.encoder import (
    DICTS,
    SEQUENCES,
    SHARED_CONTAINERS,
    instance_content,
    sequence_like,
    subclass_content,
)
from everstep.state.contents.in_place import refill, replace_items
from everstep.state.layout import join
from everstep.state.manifest import SCALARS, Tagged
from everstep.state.sharded import local_of
from everstep.state.stateful import has_state_dict

# A dict's entry with this value is omitted.
OMITTED = object()
_SHARED_BY_NAME = {classes.name_of(kind): kind for kind in SHARED_CONTAINERS}


class _Unfilled(NamedTuple):
    """An object that is bound, and does not have its saved content yet."""

    saved: Tagged
    kind: Any
    # This is None if the object needs its constructor, or if its class is unknown.
    instance: Any
    # This is what the script's object consists of now.
    own: dict[str, Any]
    path: str


class Decoder:
    """Decodes one state. Its methods raise StateMismatch for a value that they cannot make."""

    def __init__(
        self,
        current_dtensors: Iterable[torch.Tensor] = (),
        new_keys: NewKeys | None = None,
        definitions: Mapping[int, Tagged] | None = None,
    ) -> None:
        """`definitions` serves the references whose objects have not been decoded before."""
        self._definitions = definitions or {}
        self._new_keys = new_keys
        self._dtensors = dtensors.Builder(current_dtensors)
        self._find = functools.cache(classes.find)
        # These have the bound objects by number.
        self._instances: dict[int, object] = {}
        self._unfilled: dict[int, _Unfilled] = {}
        # The script has these values where the checkpoint has references, by number. Such a value
        # is restored if the script has none at the definition, as in a list that begins empty.
        self._counterparts: dict[int, object] = {}
        # While one of `definitions` is decoded, this has those to which it leads.
        self._postponed: list[int] | None = None
        # The current objects with these ids have been restored.
        self._used: set[int] = set()

    def decode_state(self, saved: dict[str, Any], current: dict[str, Any]) -> dict[str, Any]:
        """Decode the states of all objects, by name."""
        if self._definitions:
            self._counterparts = dict(references.counterparts(saved, current))
        return self.decode(saved, current)  # type: ignore[no-any-return]

    def decode(self, saved: Any, current: Any = None, path: str = "") -> Any:
        """Return the decoded value. The dicts of `saved` become part of it."""
        kind = type(saved)
        if kind is Tagged:
            return self.decode_tagged(saved, current, path)
        if kind in DICTS:
            self._decode_dict(saved, current if isinstance(current, dict) else {}, path)
        elif kind in SEQUENCES and not SCALARS.issuperset(map(type, saved)):
            entries = dict(enumerate(current)) if isinstance(current, SEQUENCES) else {}
            self._bind_members(enumerate(saved), entries, path)
            items = [self.decode(it, entries.get(n), join(path, n)) for n, it in enumerate(saved)]
            return sequence_like(saved, [None if it is OMITTED else it for it in items])
        return saved

    def _decode_dict(self, saved: dict[Any, Any], current: dict[Any, Any], path: str) -> None:
        if not SCALARS.issuperset(map(type, saved.values())):
            self._bind_members(saved.items(), current, path)
            for key, item in list(saved.items()):
                saved[key] = self.decode(item, current.get(key), join(path, key))
                if saved[key] is OMITTED:
                    del saved[key]
        if self._new_keys is not None and (lacking := [it for it in current if it not in saved]):
            for key in self._new_keys(path, saved, lacking):
                saved[key] = current[key]

    def decode_tagged(self, saved: Tagged, current: Any, path: str) -> Any:
        content = saved.content
        match tag := saved.tag:
            case tags.DTensorTag():
                local = local_of(current) if isinstance(current, torch.Tensor) else None
                return self._dtensors.build(tag, self.decode(content, local, path), path)
            case tags.SubclassTag():
                return self._subclass(tag, content, current, path)
            case tags.SparseTag():
                return _sparse(tag, content)
            case tags.InstanceTag() | tags.SharedTag():
                return self._numbered(saved, current, path)
            case tags.ConstantTag():
                return self._constant(tag, self.decode(content, current, path), current, path)
            case tags.DefaultDictTag():
                factory = getattr(current, "default_factory", None) or self._class(
                    tag.factory, None
                )
                return collections.defaultdict(factory, self.decode(content, current, path))
            case tags.GeneratorTag():
                return self._generator(content, current, path)
            case tags.ReferenceTag():
                return self._reference(tag, current, path)
        # The other tags are for the adapters.
        current = current.content if type(current) is Tagged else None
        return Tagged(tag, self.decode(content, current, path))

    def unavailable(self, path: str, name: str, _substitute: object, /) -> object:
        """Raise for a value that cannot be rebuilt, because the script has none at this path.

        `_substitute` is the value's plain data, or OMITTED. merge.py overrides this to return it.
        """
        raise StateMismatch(
            f"{path} is a {classes.short_name(name)} in the checkpoint, and the script has none "
            "there. Create it before the loop"
        )

    def _class(self, name: str, current: object) -> Any:
        """Return the class, or None. A library's next release may have it in another module."""
        if current is not None and type(current).__name__ == classes.short_name(name):
            return type(current)
        found = self._find(name) if name else None
        return found if isinstance(found, type) else None

    def _subclass(self, tag: tags.SubclassTag, content: Any, current: Any, path: str) -> object:
        """Rebuild a tensor of a subclass from either form of encoder.py's `subclass_content`."""
        kind = self._class(tag.class_name, current)
        if kind is None or not issubclass(kind, torch.Tensor):
            module, _, name = tag.class_name.partition(":")
            raise StateMismatch(f"{path} is a {name} in the checkpoint. Import {module} first")
        own = subclass_content(current) if type(current) is kind else None
        content = self.decode(content, own, path)
        if "data" in content:
            tensor = content["data"].as_subclass(kind)
            classes.set_attributes(tensor, content["attributes"])
            return tensor
        shape = torch.Size(tag.shape)
        return kind.__tensor_unflatten__(content["tensors"], content["context"], shape, tag.strides)

    def _constant(self, tag: tags.ConstantTag, description: Any, current: Any, path: str) -> object:
        kind = self._class(tag.class_name, current)
        conversion = classes.conversion_of(kind) if kind is not None else None
        if conversion is None:
            return self.unavailable(path, tag.class_name, description)
        value = conversion.make(kind, description)
        # A restarted rank may have another GPU.
        if isinstance(value, torch.device) and type(current) is kind and current.type == value.type:
            return current
        return value

    def _generator(self, state: bytes, current: object, path: str) -> object:
        if not random_state.is_generator(current):
            return self.unavailable(path, ":random number generator", OMITTED)
        random_state.set_state(current, state)
        return current

    def _reference(self, tag: tags.ReferenceTag, current: object, path: str) -> object:
        if isinstance(current, classes.WITHOUT_STATE) and classes.name_of(current) == tag.name:
            return current
        # Looking a function up by name would let a file choose what the script calls.
        return self.unavailable(path, tag.name, OMITTED)

    def _numbered(self, saved: Tagged, current: Any, path: str) -> object:
        number = saved.tag.number
        if references.is_reference(saved):
            if number not in self._instances:
                self._decode_definition(number, current, path)
        elif type(saved.tag) is tags.SharedTag:
            self._shared_container(saved, current, path)
        else:
            self._bind(saved, current, path)
            self._fill(number)
        return self._instances[number]

    def _decode_definition(self, number: int, current: Any, path: str) -> None:
        """Decode an object for a reference, since its definition is elsewhere or comes later."""
        saved = self._definitions.get(number)
        if saved is None:
            raise StateMismatch(f"{path} refers to an object that the checkpoint does not have")
        if self._postponed is None:
            # Objects that all refer to each other would exceed the limit of a recursion.
            self._postponed = []
            self._numbered(saved, current, path)
            while self._postponed:
                self._fill(self._postponed.pop())
            self._postponed = None
        elif _has_only_attributes(saved):
            self._bind(saved, current, path)
            self._postponed.append(number)
        else:
            self._numbered(saved, current, path)

    def _shared_container(self, saved: Tagged, current: Any, path: str) -> None:
        if saved.tag.number in self._instances:
            return
        if current is None:
            current = self._counterparts.get(saved.tag.number)
        kind = _SHARED_BY_NAME[saved.tag.class_name]
        exists = type(current) is kind and id(current) not in self._used
        container = current if exists else kind()
        self._used.add(id(container))
        self._instances[saved.tag.number] = container
        refill(container, self.decode(saved.content, current, path))

    def _bind_members(
        self, members: Iterable[tuple[Any, Any]], current: Mapping[Any, Any], path: str
    ) -> None:
        """Bind a container's plain objects, since its earlier members may refer to later ones."""
        for key, member in members:
            if _has_only_attributes(member):
                self._bind(member, current.get(key), join(path, key))

    def _bind(self, saved: Tagged, current: Any, path: str) -> None:
        tag, content = saved.tag, saved.content
        if tag.number in self._instances:
            return
        if current is None:
            current = self._counterparts.get(tag.number)
        kind = self._class(tag.class_name, current)
        # Reuse the script's object only once. It may now be at two paths that had different objects
        # at the save, as after `best = latest = Stats()`.
        exists = type(current) is kind and id(current) not in self._used
        if exists and has_state_dict(current) == ("state" in content):
            instance = current
            own = instance_content(current, path)
        else:
            instance = _empty(kind, content)
            own = {}
        self._used.add(id(instance))
        self._unfilled[tag.number] = _Unfilled(saved, kind, instance, own, path)
        if instance is None and _has_only_attributes(saved):
            instance = self.unavailable(path, tag.class_name, content["attributes"])
        self._instances[tag.number] = instance

    def _fill(self, number: int) -> None:
        if (unfilled := self._unfilled.pop(number, None)) is not None:
            # The plain data that stands for an unavailable object does not contain itself.
            self._instances[number] = unfilled.instance
            self._instances[number] = self._filled(unfilled)

    def _filled(self, unfilled: _Unfilled) -> object:
        saved, kind, instance, own, path = unfilled
        content = {key: self.decode(it, own.get(key), path) for key, it in saved.content.items()}

        if instance is not None and "state" in content:
            load_completely(adapter_of(instance), content["state"], path)
            return instance
        if "items" in content and not replace_items(instance, own.get("items"), content["items"]):
            # The container is immutable, or could not be created empty.
            instance = _constructed(kind, content["items"])
        if instance is None:
            data = content.get("state", content.get("items", content.get("attributes")))
            instance = self.unavailable(path, saved.tag.class_name, data)
        else:
            attributes = own.get("attributes", {})
            for name in attributes.keys() - content["attributes"].keys():
                object.__delattr__(instance, name)
            classes.set_attributes(instance, refill(attributes, content["attributes"]))
        return instance


def _has_only_attributes(saved: Any) -> bool:
    return type(tags.tag_of(saved)) is tags.InstanceTag and saved.content.keys() == {"attributes"}


def _empty(kind: type | None, content: Mapping[str, object]) -> object:
    """Return an object that can take the content, or None if that needs a constructor."""
    if kind is None or "attributes" not in content:
        return None
    if "items" in content and not issubclass(kind, dict | list):
        return None
    return classes.new_instance(kind)


def _constructed(kind: Any, items: object) -> object:
    """Return a container of this class with these items, or None if it takes other arguments."""
    if kind is None or not issubclass(kind, Mapping | Sequence) or type(items) not in (dict, list):
        return None
    try:
        return kind(items)
    except TypeError, ValueError:
        return None


def _sparse(tag: tags.SparseTag, parts: list[torch.Tensor]) -> torch.Tensor:
    if tag.layout == "csr":
        rows, columns, values = parts
        return torch.sparse_csr_tensor(rows, columns, values, tag.shape, check_invariants=True)
    indices, values = parts
    return torch.sparse_coo_tensor(
        indices, values, tag.shape, is_coalesced=tag.is_coalesced, check_invariants=True
    )
