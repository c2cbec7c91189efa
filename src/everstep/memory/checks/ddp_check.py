"""Warns during in-memory checkpoints if DDP's ranks train different models.

Each save compares checksums of the parameters. The ranks differ if, for example, the script calls
the inner module instead of the DDP wrapper, or if a bit has flipped. A checkpoint would silently preserve that.
"""

import functools
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

import torch
import torch.distributed as dist
import xxhash
from torch.nn.parallel import DistributedDataParallel

from everstep.memory.objects import Objects
from everstep.state.checksums import tensor_checksums
from everstep.state.inspection.parameter_bytes import local_values, values_in_memory
from everstep.state.inspection.script_variables import find_objects

# This is an object's name, and a hash of the ranks among which DDP replicates its parameters.
_Key = tuple[str, int]
# None stands for checksums that differ.
DdpChecksums = dict[_Key, int | None]

_DIFFER = (
    "the parameters of {!r} differ between DDP's ranks, and a resume restores them as they are. "
    "Unless that is intended, check that every rank calls the DDP wrapper and not its module, "
    "loads the same weights, and makes the same optimizer steps. If so, test the nodes' memory"
)


class DdpParameters(NamedTuple):
    """What one rank has of the parameters of one _Key."""

    # The save has checksums of these regions anyway, which hold the large parameters.
    regions: list[int]
    digest_of_others: bytes


DdpMeasures = dict[_Key, DdpParameters]


class DdpCheck:
    """Computes checksums of the parameters that DDP replicates. Use it on the training thread."""

    def __init__(self, objects: Objects) -> None:
        self._objects = objects

    def measure(self, region_of: Callable[[torch.Tensor], int | None]) -> DdpMeasures:
        """Hash the parameters for which the save has no region's checksum. This waits for the GPUs."""
        measures = {}
        for key, parameters in self._replicated.items():
            values = [it for it in map(local_values, parameters) if it is not None]
            regions = [region_of(it) for it in values]
            others = {
                str(index): values_in_memory(it.detach())
                for index, it in enumerate(values)
                if regions[index] is None
            }
            measures[key] = DdpParameters(
                regions=[it for it in regions if it is not None],
                digest_of_others=b"".join(tensor_checksums(others).values()),
            )
        return measures

    @functools.cached_property
    def _replicated(self) -> dict[_Key, list[torch.Tensor]]:
        modules = self._objects.modules
        # The script may have passed the module within the wrapper.
        candidates = [*find_objects((DistributedDataParallel,)).values()]
        candidates += (layer for module in modules.values() for layer in module.modules())
        ranks_of: dict[int, int] = {}
        for wrapper in candidates:
            if isinstance(wrapper, DistributedDataParallel):
                ranks_of.update(_ranks_by_parameter(wrapper))
        replicated: dict[_Key, list[torch.Tensor]] = {}
        for name, module in modules.items():
            for parameter in module.parameters():
                if id(parameter) in ranks_of:
                    replicated.setdefault((name, ranks_of[id(parameter)]), []).append(parameter)
        return replicated


def ddp_checksums(measures: DdpMeasures, by_region: Mapping[int, int]) -> DdpChecksums:
    """Return one rank's checksums of all parameters, given those of the save's regions."""
    return {
        key: xxhash.xxh3_64_intdigest(
            repr(([by_region[region] for region in it.regions], it.digest_of_others)).encode()
        )
        for key, it in measures.items()
    }


def merge_checksums(first: DdpChecksums, second: DdpChecksums) -> DdpChecksums:
    return first | {key: it if first.get(key, it) == it else None for key, it in second.items()}


def ddp_warnings(merged: DdpChecksums) -> set[str]:
    return {_DIFFER.format(name) for (name, _), checksum in merged.items() if checksum is None}


def _ranks_by_parameter(wrapper: DistributedDataParallel) -> Iterator[tuple[int, int]]:
    """Yield the id of each parameter that DDP replicates, with a hash of its group's ranks."""
    try:
        ranks = dist.get_process_group_ranks(wrapper.process_group)
    except (AttributeError, KeyError, ValueError):
        # The wrapper is left over from a process group that has been destroyed.
        return
    digest = xxhash.xxh3_64_intdigest(str(ranks).encode())
    for name, parameter in wrapper.module.named_parameters():
        if name not in wrapper.parameters_to_ignore:
            yield id(parameter), digest
