"""Turns a copy of the script's variables into bytes, and back. This is a stored format.

With replica groups the variables are one plain value within the job's state. So a group can fetch
them, and a checkpoint can hold them, before the script has come to the place where they exist.
"""

import enum
import functools
import itertools
from collections.abc import Mapping
from typing import Any

import msgspec
import torch

from everstep.state.contents import references, tags
from everstep.state.contents.decoder import Decoder
from everstep.state.contents.encoder import Encoder
from everstep.state.contents.in_place import overwrite
from everstep.state.found.record import Record
from everstep.state.layout import as_bytes, flatten, lay_out, view_of
from everstep.state.manifest import Limits, Manifest, TensorNode, build, decode, encode


class Moment(enum.Enum):
    """Where in its loop the script was."""

    # An iteration of the outermost loop was about to start.
    OUTER = "outer"
    # A batch within an epoch was about to start.
    INNER = "inner"
    # The loop had ended.
    END = "end"


class Description(msgspec.Struct, frozen=True, kw_only=True):
    """What a copy has besides the values."""

    record: Record
    moment: Moment
    # The job had committed this many steps at that moment.
    step: int
    # The rank that has made the copy. Its name stays the same when it is started again.
    rank_name: str
    # The fingerprint of the value with which each entry's place began. Copies of the weights have
    # none, since they begin differently if the groups have used different seeds.
    starts: dict[str, int | None]
    # These entries were too large to be copied at the `moment`. They are as of the save.
    as_of_save: frozenset[str]


class PackedCopy(msgspec.Struct, frozen=True, kw_only=True):
    """A description with its values."""

    description: Description
    manifest: bytes
    # The manifest's regions, laid end to end.
    regions: bytes

    @classmethod
    def of(cls, description: Description, values: Mapping[str, object]) -> PackedCopy:
        manifest, sources = lay_out(Encoder().encode(dict(values)))
        regions = b"".join(as_bytes(it).cpu().numpy().data for it in sources)
        return cls(description=description, manifest=encode(manifest), regions=regions)

    @classmethod
    def from_bytes(cls, content: bytes) -> PackedCopy:
        return msgspec.msgpack.decode(content, type=cls)

    def to_bytes(self) -> bytes:
        return msgspec.msgpack.encode(self)

    def read(self, current: dict[str, Any]) -> dict[str, Any]:
        """Return the values with the names that `current` has, whose tensors are overwritten.

        Raises StateMismatch for a value that the script's object cannot take.
        """
        manifest = decode(self.manifest, Limits())
        encoder = Encoder()
        _, own_tensors = flatten(encoder.encode(current))
        regions = functools.cache(functools.partial(self._region, manifest))
        on_gpu = frozenset(manifest.on_gpu or ()) if torch.cuda.is_available() else frozenset()

        def make_tensor(node: TensorNode) -> torch.Tensor:
            saved = view_of(regions(node.region), node)
            own = own_tensors.get(node.path)
            if own is not None and (own.shape, own.dtype) == (saved.shape, saved.dtype):
                overwrite(own, saved)
                return own
            return saved.cuda() if node.region in on_gpu else saved

        state = build(manifest, make_tensor, make_tagged=tags.read_tagged)
        decoder = Decoder(encoder.dtensors, definitions=references.definitions_in(state))
        return decoder.decode_state({name: state[name] for name in current}, current)

    def _region(self, manifest: Manifest, number: int) -> torch.Tensor:
        begin = sum(itertools.islice(manifest.region_bytes, number))
        region = torch.empty(manifest.region_bytes[number], dtype=torch.uint8, device="cpu")
        region.numpy().data[:] = memoryview(self.regions)[begin : begin + len(region)]
        return region
