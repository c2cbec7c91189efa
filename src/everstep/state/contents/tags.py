"""Tags say what a value in an in-memory checkpoint was (docs/internals/memory-format.md).

A value that is not plain data is stored as a `Tagged`: one of these tags, and a *content*.

Checkpoints on storage have these tags. Never rename a tag or a field, and give a new field a
default.
"""

from typing import Any

import msgspec

from everstep.state.manifest import Tagged

Shape = tuple[int, ...]


class _Tag(msgspec.Struct, frozen=True, omit_defaults=True):
    pass


# ---- the script's objects


class ModuleTag(_Tag, frozen=True, tag="module"):
    """The content is a module's state dict."""

    # These keys are parameters. The others, such as BatchNorm's statistics, may differ by rank.
    # Releases 0.8 and 0.9 have stored the parameters' names, even if the module had other keys.
    parameters: tuple[str, ...]
    # DDP or DataParallel wraps the modules at these paths. Release 0.8 has not recorded them.
    wrapped: tuple[str, ...] | None = None


class Parameter(_Tag, frozen=True):
    """A parameter of an optimizer. Both names are empty if it belongs to no passed module."""

    module: str = ""
    name: str = ""
    requires_grad: bool = True


class OptimizerTag(_Tag, frozen=True, tag="optimizer"):
    """The content has "state_dict", and the "parameters" without a name, by index."""

    class_name: str
    groups: tuple[tuple[Parameter, ...], ...]
    # A ZeroRedundancyOptimizer has the state of the parameters with these indices on this rank.
    shard: tuple[int, ...] | None = None
    # The parameters are FSDP1's flat shards.
    is_flat: bool = False
    # These settings, by group and name, were still the tensors that the script had given
    # (state/param_groups.py). Release 0.8 has not recorded that, and None stands for all.
    tensor_settings: tuple[tuple[int, str], ...] | None = None


class Slot(msgspec.Struct, frozen=True, array_like=True):
    """Where ZeRO has a parameter's master weights and moments (partitions.py).

    Element e is on rank `(first + e) // size`, at `base + (first + e) % size` of this buffer.
    """

    name: str
    shape: Shape
    buffer: int
    first: int
    size: int
    base: int = 0


class Partitions(_Tag, frozen=True):
    slots: tuple[Slot, ...]
    # The parameter group of each buffer, and its length with the padding.
    groups: tuple[int, ...]
    lengths: tuple[int, ...]


class EngineTag(_Tag, frozen=True, tag="deepspeed"):
    """The content has "module", "optimizer", "counters", and the engine's other "parts"."""

    stage: int
    # The number of batches in a step. Release 0.8 has saved neither this nor the other fields.
    accumulation: int = 0
    # This is None unless the optimizer's state is divided among all ranks.
    partitions: Partitions | None = None
    # With this feature, the state cannot move to another number of ranks.
    feature: str = ""


class StatefulTag(_Tag, frozen=True, tag="stateful"):
    """The content is what `state_dict()` has returned."""


class DataTag(_Tag, frozen=True, tag="data"):
    """The content is a dict or another object that has no `state_dict()`."""


class ElsewhereTag(_Tag, frozen=True, tag="elsewhere"):
    """The object is saved with the loop's position, or within another object."""


# The name of each found value in a state begins with this.
FOUND = "found:"
# Lightning's adapter saves what the user's hooks add under this name, and makes it optional itself.
TRAINER_HOOKS = "trainer.hooks"


class FoundTag(_Tag, frozen=True, tag="found"):
    """The content is a variable of the script, or the state of one (found/)."""

    # It is an attribute of a scheduler.
    is_of_scheduler: bool = False


# ---- tensors


class Mesh(_Tag, frozen=True):
    shape: Shape
    names: tuple[str, ...] | None
    # This is a hash of the mesh's global ranks.
    ranks: int
    # This is None on a rank that is not in the mesh.
    coordinate: Shape | None


class MeshPlacement(_Tag, frozen=True):
    # This is "shard", "replicate", "partial", or the name of another class.
    kind: str
    dim: int = 0
    # Only a strided shard has this.
    split_factor: int | None = None
    reduce_op: str = ""


class DTensorTag(_Tag, frozen=True, tag="dtensor"):
    """The content is the local tensor."""

    mesh: Mesh
    placements: tuple[MeshPlacement, ...]
    shape: Shape
    strides: Shape


class FlatShardTag(_Tag, frozen=True, tag="flat_shard"):
    """The content has consecutive elements of a tensor of this shape, from `start` on."""

    shape: Shape
    start: int


class SubclassTag(_Tag, frozen=True, tag="subclass"):
    """The content has the "tensors" and the "context" that `__tensor_flatten__` names.

    For a class without that method, it has the "data" and the "attributes".
    """

    class_name: str
    shape: Shape
    strides: Shape


class SparseTag(_Tag, frozen=True, tag="sparse"):
    """The content is a list of the indices and the values."""

    layout: str
    shape: Shape
    is_coalesced: bool = False


# ---- other values


class InstanceTag(_Tag, frozen=True, tag="instance"):
    """The content has an object's "state", or its "attributes" and a container's "items".

    All occurrences of one object have the same number. All but one have an empty content
    (references.py).
    """

    class_name: str
    number: int


class SharedTag(_Tag, frozen=True, tag="shared"):
    """A dict, a list or a set that occurs several times. The content is that container, or None."""

    class_name: str
    number: int


class ConstantTag(_Tag, frozen=True, tag="constant"):
    """The content describes an immutable value, such as a dtype, a path or an enum's member."""

    class_name: str


class GeneratorTag(_Tag, frozen=True, tag="generator"):
    """The content is the state of a random number generator (random_state.py)."""


class DefaultDictTag(_Tag, frozen=True, tag="defaultdict"):
    """The content is a dict."""

    factory: str


class ReferenceTag(_Tag, frozen=True, tag="reference"):
    """A value without state, such as a function. The restarted script has its own."""

    name: str


OfObject = ModuleTag | OptimizerTag | EngineTag | StatefulTag | DataTag | ElsewhereTag | FoundTag
_OfTensor = DTensorTag | FlatShardTag | SubclassTag | SparseTag
_OfValue = InstanceTag | SharedTag | ConstantTag | GeneratorTag | DefaultDictTag | ReferenceTag
_decoder = msgspec.msgpack.Decoder(OfObject | _OfTensor | _OfValue)


def read_tagged(tag: bytes, content: object) -> Tagged:
    return Tagged(_decoder.decode(tag), content)


def tag_of(value: object) -> Any:
    """Return the value's tag, or None if it has none."""
    return value.tag if type(value) is Tagged else None


def kind_of(tag: object) -> str:
    """Return what error messages call an object with this tag, such as "Module"."""
    return type(tag).__name__.removesuffix("Tag")
