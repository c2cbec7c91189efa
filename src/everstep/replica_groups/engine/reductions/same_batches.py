"""Finds out whether any two groups train on the same batches, as when they have the same seed.

During a *check*, a rank makes a *fingerprint* of each step. It travels in the next step's header,
in place of the digest of the sample ids, so a check sends no further byte. Each rank compares only
its own fingerprint with the others. The check ends as soon as none is equal, usually after one.

A fingerprint has two hashes, and a match of either counts:

- One covers the wrapper's inputs. It sees through dropout, and through kernels that round
  differently each time.
- One covers a few elements of each gradient, for modules whose batch is not a tensor among their
  arguments. One parameter would not do: a critic's last bias has the same gradient for any batch.
"""

import dataclasses
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import torch
import xxhash

from everstep.core.types import MemberId
from everstep.replica_groups.engine.reductions.buckets import local_part
from everstep.replica_groups.engine.reductions.header import Contribution, bytes_of
from everstep.replica_groups.engine.reductions.step_result import StepResult

# The warning comes after this many steps with equal fingerprints, which cannot be chance.
EQUAL_STEPS_TO_WARN = 5
# A check begins when a group has joined, and at this interval, since a script may seed again.
CHECK_EVERY_STEPS = 1000
# A fingerprint waits for the GPU. So a check also ends if this many steps have proved nothing.
CHECK_STEPS_MAX = 20
GRADIENT_ELEMENTS = 64
INPUT_ELEMENTS = 4096
INPUT_TENSORS_MAX = 256
_HASH_BITS = 31
_HASH_MASK = (1 << _HASH_BITS) - 1


class Fingerprint(NamedTuple):
    """Two hashes of a step. A hash of 0 matches nothing."""

    inputs: int = 0
    gradients: int = 0

    @property
    def digest(self) -> int:
        return self.inputs << _HASH_BITS | self.gradients

    def matches(self, digest: int) -> bool:
        return 0 < self.inputs == digest >> _HASH_BITS or 0 < self.gradients == digest & _HASH_MASK


@dataclasses.dataclass
class _Check:
    # The groups whose fingerprints have all matched this group's, which is one of them.
    alike: Sequence[MemberId]
    steps: int = 0
    equal_steps: int = 0
    # The fingerprint of the previous step, and the hash of that step's inputs.
    sent: Fingerprint = dataclasses.field(default_factory=Fingerprint)
    previous_inputs: int = 0


class SameBatches:
    """Compares one rank's fingerprints with the other groups', and warns if they keep matching."""

    def __init__(self, warn: Callable[[Sequence[MemberId], int], None]) -> None:
        """Of the groups with equal batches, the first calls `warn(those_groups, group_count)`."""
        self._warn = warn
        self._members: tuple[MemberId, ...] = ()
        self._check: _Check | None = None
        self._has_found = False
        # These elements of the current step stay on their device until it is decided.
        self._inputs: list[torch.Tensor] = []
        self._gradients: dict[torch.Tensor, torch.Tensor] = {}

    def note_inputs(self, arguments: object) -> None:
        """Keep a few elements of the tensors that a training pass is called with."""
        if self._check is None or len(self._inputs) >= INPUT_TENSORS_MAX:
            return
        self._inputs.extend(map(_some_elements, _plain_tensors(arguments)))

    def note_gradients(self, parameters: Iterable[torch.Tensor]) -> None:
        """Keep a few elements of this group's own gradients, before they are averaged."""
        if self._check is None:
            return
        for parameter in parameters:
            # A hook of the script's may have taken the gradient away.
            if parameter.grad is not None and not parameter.grad.is_sparse:
                elements = local_part(parameter.grad.detach()).flatten()[:GRADIENT_ELEMENTS]
                self._gradients.setdefault(parameter, elements.clone())

    def with_fingerprint(self, row: Contribution) -> Contribution:
        if self._check is None or not self._check.sent.digest:
            return row
        return dataclasses.replace(row, digest=self._check.sent.digest)

    def step_decided(self, decision: StepResult, own: Callable[[], MemberId]) -> None:
        # `ran_along` means that this group was catching up, so its batch did not count.
        if decision.committed and not decision.ran_along and not self._has_found:
            if self._check is not None:
                self._continue(self._check, decision, own())
            self._begin_if_due(decision)
        self._inputs.clear()
        self._gradients.clear()

    def _begin_if_due(self, decision: StepResult) -> None:
        members = tuple(decision.contributions)
        has_newcomer = members != self._members and not set(members) <= set(self._members)
        self._members = members
        is_due = has_newcomer or decision.step % CHECK_EVERY_STEPS == 0
        if is_due and len(members) > 1 and not self._has_found:
            self._check = _Check(members)

    def _continue(self, check: _Check, decision: StepResult, own: MemberId) -> None:
        """Compare the fingerprints that this step has carried, and make the next one."""
        rows = decision.contributions
        check.steps += 1
        if check.sent.digest:
            check.equal_steps += 1
            # Groups without a shard to read may repeat the same batch, but with a weight of 0.
            present = (member for member in check.alike if member in rows and rows[member].weight)
            check.alike = [it for it in present if check.sent.matches(rows[it].digest)]
        if len(check.alike) < 2 or check.steps > CHECK_STEPS_MAX:
            self._check = None
        elif check.equal_steps == EQUAL_STEPS_TO_WARN:
            self._check = None
            self._has_found = True
            if check.alike[0] == own:
                self._warn(check.alike, len(rows))
        else:
            inputs = _hash(self._inputs)
            # Inputs that never change, such as a grid of coordinates, are not the batch.
            is_batch = inputs != check.previous_inputs
            check.previous_inputs = inputs
            check.sent = Fingerprint(inputs if is_batch else 0, _hash(self._gradients.values()))


def _plain_tensors(value: object, depth: int = 4) -> Iterator[torch.Tensor]:
    """Yield the ordinary dense tensors in `value`, down to `depth` levels of containers."""
    if type(value) is torch.Tensor:
        is_dense = value.layout is torch.strided and not value.is_nested
        if is_dense and not value.is_meta and not value.is_quantized:
            yield value
    elif depth and isinstance(value, Mapping | list | tuple):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _plain_tensors(item, depth - 1)


def _some_elements(tensor: torch.Tensor) -> torch.Tensor:
    """Return a copy of about INPUT_ELEMENTS elements from all over the tensor."""
    view = tensor.detach()
    # `flatten` would copy all of a view such as an expanded mask, for which a GPU may have no room.
    while not view.is_contiguous() and view.numel() > INPUT_ELEMENTS:
        longest = view.shape.index(max(view.shape))
        view = view.movedim(longest, 0)[::2]
    # An odd stride does not stay within a few columns of a matrix.
    stride = view.numel() // INPUT_ELEMENTS | 1
    return view.flatten()[::stride].clone()


def _hash(tensors: Iterable[torch.Tensor]) -> int:
    """Return a hash of the elements, or 0 if all are zero, which proves nothing."""
    content = b"".join(bytes_of(tensor.cpu().contiguous()) for tensor in tensors)
    return xxhash.xxh3_64_intdigest(content) & _HASH_MASK if any(content) else 0
