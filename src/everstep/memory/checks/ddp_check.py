"""Finds out whether DDP's ranks have stopped training the same model.

Each save compares checksums of the parameters. The ranks differ if, for example, the script calls
the inner module instead of the DDP wrapper, or if a bit has flipped. Buffers are not compared,
since each rank updates its own.

Healthy ranks may differ too, as when rank 0 merges an adapter for an evaluation and takes it out
again. So unequal checksums only lead to a measurement (rounding.py), once the training is paused.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

import torch
import torch.distributed as dist
import xxhash
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from everstep.memory.checks.rounding import Spreads, merge_spreads, spreads_of
from everstep.memory.nodes.peers import Peers
from everstep.state.checksums import tensor_checksums
from everstep.state.inspection.parameter_bytes import local_values, values_in_memory
from everstep.state.inspection.script_variables import find_objects
from everstep.state.objects import Objects
from everstep.torch_private.modules import without_wrappers

# A parameter's *id* is a hash of its name, and of the ranks among which DDP replicates it. The key
# has that id, and whether the checksum is that of a save's region, which is computed differently.
# None stands for checksums that differ.
DdpChecksums = dict[tuple[int, bool], int | None]


class DdpMeasures(NamedTuple):
    """What one rank has of its parameters during a save."""

    # The save has checksums of these regions anyway, which hold the large parameters.
    region_by_id: dict[int, int]
    of_others: DdpChecksums

    def checksums(self, by_region: Mapping[int, int]) -> DdpChecksums:
        """Return the checksums of all parameters, given those of the save's regions."""
        regions = self.region_by_id.items()
        return self.of_others | {(id_, True): by_region[region] for id_, region in regions}


class Comparison(NamedTuple):
    """Each field names one of the parameters that differ between the ranks, or is ""."""

    # It has been equal at the start of the loop, or at a comparison since.
    broken: str = ""
    never_equal: str = ""
    # It has never been equal, like most of the parameters.
    of_other_model: str = ""
    # Its difference was just measured, and is no reason to stop.
    harmless: str = ""


class _Parameter(NamedTuple):
    name: str
    tensor: torch.Tensor
    # An embedding with `max_norm` changes the rows that its own rank looks up.
    is_renormalized: bool


class DdpCheck:
    """Compares the parameters that DDP replicates. Only `compare` is for the background thread."""

    def __init__(self, objects: Objects, *, is_enabled: bool) -> None:
        self._objects = objects
        self._is_enabled = is_enabled
        # The parameters by their ids, as of the first step.
        self._replicated: dict[int, _Parameter] | None = None
        # This rank's checksums at the start of the loop, until the first comparison.
        self._at_start: DdpChecksums | None = {}
        self._have_been_equal: set[int] = set()
        self._harmless: set[int] = set()

    def note_start(self) -> None:
        self._at_start = self.checksums()
        # The script may still wrap its model in the first iteration.
        self._replicated = None

    def stop(self) -> None:
        """Compare no more, since some ranks have left the loop and may change their weights."""
        self._is_enabled = False

    def checksums(self) -> DdpChecksums:
        """Hash all parameters. This waits for the GPUs."""
        return self.measure(lambda _: None).of_others

    def measure(self, region_of: Callable[[torch.Tensor], int | None]) -> DdpMeasures:
        """Hash the parameters for which the save has no region's checksum. This waits for the GPUs."""
        if self._replicated is None:
            self._replicated = _find_replicated(self._objects) if self._is_enabled else {}
        region_by_id = {}
        others = {}
        for id_, parameter in self._replicated.items():
            if (values := local_values(parameter.tensor)) is None:
                continue
            if (region := region_of(values)) is None:
                others[str(id_)] = values_in_memory(values.detach())
            else:
                region_by_id[id_] = region
        digests = tensor_checksums(others).items()
        return DdpMeasures(
            region_by_id, {(int(id_), False): int.from_bytes(it, "little") for id_, it in digests}
        )

    def compare(self, peers: Peers, merged: DdpChecksums, *, may_measure: bool) -> Comparison:
        """Return what differs, given the checksums of all ranks. All ranks must call this."""
        if self._at_start is not None:
            at_start = peers.all_reduce(self._at_start, merge_checksums, DdpChecksums)
            self._have_been_equal = {id_ for id_, _ in at_start} - _differing(at_start)
            self._at_start = None
        ids = {id_ for id_, _ in merged}
        differing = _differing(merged)
        self._have_been_equal |= ids - differing
        differing -= self._harmless
        if not (differing and self._is_enabled):
            return Comparison()
        harmless = (
            self._find_harmless(peers, differing & self._have_been_equal) if may_measure else set()
        )
        self._harmless |= harmless
        differing -= harmless
        never_equal = differing - self._have_been_equal
        name = self._name_one(peers, never_equal)
        return Comparison(
            broken=self._name_one(peers, differing & self._have_been_equal),
            never_equal=name,
            of_other_model=name if len(never_equal) > len(ids) / 2 else "",
            harmless=self._name_one(peers, harmless),
        )

    def _find_harmless(self, peers: Peers, ids: set[int]) -> set[int]:
        optimizers = [it for it in self._objects.by_name.values() if isinstance(it, Optimizer)]
        own: Spreads = {}
        for id_, it in (self._replicated or {}).items():
            if id_ in ids and it.tensor.requires_grad and not it.is_renormalized:
                own |= spreads_of(id_, it.tensor, optimizers)
        spreads = peers.all_reduce(own, merge_spreads, Spreads)
        return ids - {id_ for (id_, _), it in spreads.items() if not it.is_rounding}

    def _name_one(self, peers: Peers, ids: set[int]) -> str:
        """Return the same name on all ranks, including those that lack these parameters."""
        names = (it.name for id_, it in (self._replicated or {}).items() if id_ in ids)
        return peers.all_reduce(next(names, ""), max)


def merge_checksums(first: DdpChecksums, second: DdpChecksums) -> DdpChecksums:
    return first | {key: it if first.get(key, it) == it else None for key, it in second.items()}


def _differing(merged: DdpChecksums) -> set[int]:
    return {id_ for (id_, _), checksum in merged.items() if checksum is None}


def _find_replicated(objects: Objects) -> dict[int, _Parameter]:
    # The script may have passed the module within the wrapper.
    candidates = [*find_objects((DistributedDataParallel,)).values()]
    candidates += (layer for module in objects.modules.values() for layer in module.modules())
    ranks_of: dict[int, int] = {}
    for wrapper in candidates:
        if isinstance(wrapper, DistributedDataParallel):
            ranks_of.update(_ranks_by_parameter(wrapper))
    replicated = {}
    for owner, module in objects.modules.items():
        renormalized = {
            id(it.weight)
            for it in module.modules()
            if isinstance(it, torch.nn.Embedding | torch.nn.EmbeddingBag) and it.max_norm
        }
        for path, tensor in module.named_parameters():
            if id(tensor) in ranks_of:
                name = f"{owner}.{without_wrappers(path)}"
                id_ = xxhash.xxh3_64_intdigest(name.encode(), seed=ranks_of[id(tensor)])
                replicated[id_] = _Parameter(name, tensor, id(tensor) in renormalized)
    return replicated


def _ranks_by_parameter(wrapper: DistributedDataParallel) -> Iterator[tuple[int, int]]:
    """Yield the id of each parameter that DDP replicates, with a hash of its group's ranks."""
    try:
        ranks = dist.get_process_group_ranks(wrapper.process_group)
    except AttributeError, KeyError, ValueError:
        # The wrapper is left over from a process group that has been destroyed.
        return
    digest = xxhash.xxh3_64_intdigest(str(ranks).encode())
    for name, parameter in wrapper.module.named_parameters():
        if name not in wrapper.parameters_to_ignore:
            yield id(parameter), digest
