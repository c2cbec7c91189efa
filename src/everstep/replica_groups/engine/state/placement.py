"""Puts the tensors of a restored state on the right devices, and loads them.

The state comes from a checkpoint or another group, and a *part* is one registered object. A dict
keeps the tensors that it is given, and so do many `load_state_dict` methods. So a tensor returns to
the host or to a GPU, wherever it was when it was sent or saved. Its *counterpart*, the tensor that
the part has at the same place now, says which GPU, and decides if the origin is unknown.

torch itself copies a module's weights and an optimizer's per-parameter state to their devices.
Those are left where they have arrived, so that the GPU never holds them twice.
"""

import collections
import contextlib
import copy
import itertools
import logging
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch

from everstep.replica_groups.collectives.nccl_gpu import free_cache
from everstep.replica_groups.engine.state.registry import Part, Registry
from everstep.state.arrival import TensorsOfRegion, tensors_by_region
from everstep.state.layout import as_bytes, lay_out, view_of
from everstep.state.manifest import SCALARS
from everstep.state.origins import Origin, origin_of
from everstep.state.sharded import is_sharded, local_of

# Tensors by their paths within a part's state, such as "['shadow'][0]".
Tensors = dict[str, torch.Tensor]

# Copies may take this share of a GPU's free memory. Many `load_state_dict` methods clone what they
# are given, and NCCL and cuBLAS allocate outside of torch's cache.
FREE_MEMORY_SHARE = 0.25

_PER_PARAMETER = re.compile(r"(\['optimizer'\])?\['(state|parameters)'\]\['?\d")
_NO_ROOM = (
    "the GPU has no room for %s%s, so it was restored on the CPU. Create the tensor before the "
    "training loop, and let load_state_dict() copy into it"
)
_NOT_RECORDED = (
    "%s%s was restored on the CPU, because the checkpoint does not record its device. "
    "If it belongs on the GPU, create it there before the training loop"
)

log = logging.getLogger("everstep")


class Placement:
    """Loads states into the parts of one registry. Only the training thread uses it."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        # This has the name of the part for each storage that was overwritten, by its address. Two
        # parts may begin with the same tensors, and only one of them can keep those.
        self._overwritten: dict[int, str] = {}

    def load(self, part: Part, state: dict[str, object], own_state: object = None) -> None:
        """Load `state` into the part.

        `own_state` is a recent result of `part.save()`. Pass it unless all ranks of the group load
        this part, since `save` may be a collective.
        """
        # `is_scripts` means that the script has registered the part itself.
        is_internal = part.owner is None and not part.is_scripts
        if is_internal or not torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            part.load(state)
            return
        own = _tensors_of(part) if own_state is None else _tensors_in(own_state)
        loaded = _not_copied_by_torch(part, _tensors_in(state), own)
        gpu = self._gpu_of(part, own)
        devices = {path: _device_for(it, own.get(path), gpu) for path, it in loaded.items()}
        misplaced = {path: it for path, it in loaded.items() if it.device != devices[path]}
        moved = self._move(part, misplaced, devices, own)
        warning_by_path = {path: _NO_ROOM for path in misplaced if path not in moved}
        for path, tensor in loaded.items():
            if origin_of(tensor) is Origin.UNKNOWN and path not in own and tensor.dim() > 0:
                warning_by_path[path] = _NOT_RECORDED
        # The part may free its old tensors before it makes new ones.
        del own
        if not moved:
            part.load(state)
        elif not _loads_within_memory(part, _with_tensors(state, moved)):
            # The part's load clones the tensors, and ran out of GPU memory. Retry from host memory.
            moved.clear()
            torch.cuda.empty_cache()
            part.load(state)
            _move_kept_tensors(part, {path: devices[path] for path in misplaced})
            warning_by_path |= dict.fromkeys(misplaced, _NO_ROOM)
        if own_state is None and part.is_scripts:
            _warn_if_on_cpu(part, warning_by_path)

    def _gpu_of(self, part: Part, own: Tensors) -> torch.device | None:
        """Return the GPU for the part's new tensors. An optimizer on the CPU has none."""
        if isinstance(part.owner, torch.optim.Optimizer):
            return _first_gpu(_weights_of(part.owner))
        weights = map(_weights_of, self._registry.modules.values())
        used = _first_gpu(itertools.chain(own.values(), *weights))
        return used or torch.device("cuda", torch.cuda.current_device())

    def _move(
        self, part: Part, tensors: Tensors, devices: Mapping[str, torch.device], own: Tensors
    ) -> Tensors:
        """Return copies of the tensors on their devices, except those for which there is no room.

        The script may have other references to a counterpart, so it is overwritten only if the GPU
        is nearly full.
        """
        moved: Tensors = {}
        for device in {devices[path] for path in tensors}:
            wanted = {path: it for path, it in tensors.items() if devices[path] == device}
            moved |= {path: it.to(device) for path, it in wanted.items() if is_sharded(it)}
            regions = _regions_of(wanted)
            if not _has_room(device, sum(region.nbytes for region in regions.values())):
                for layout, target in self._regions_to_overwrite(part, own).items():
                    if layout in regions:
                        moved |= _views(layout, target.copy_(as_bytes(regions.pop(layout))))
                        self._overwritten[_address_of(target)] = part.name
            try:
                copies = {layout: as_bytes(it).to(device) for layout, it in regions.items()}
            except torch.OutOfMemoryError:
                # A `load_state_dict` that copies into its own tensors works without these.
                copies = None
            if copies is None:
                free_cache(device)
            else:
                for layout, region in copies.items():
                    moved |= _views(layout, region)
        return moved

    def _regions_to_overwrite(
        self, part: Part, own: Tensors
    ) -> dict[TensorsOfRegion, torch.Tensor]:
        """Return the part's regions, except those whose storage is known to have another use."""
        used = {address for address, name in self._overwritten.items() if name != part.name}
        for other in self._registry.parts.values():
            used.update(map(_address_of, _weights_of(other.owner)))
        regions = _regions_of(own)
        covered = collections.Counter[int]()
        for region in regions.values():
            covered[_address_of(region)] += region.nbytes
        return {
            layout: region
            for layout, region in regions.items()
            if region.is_contiguous()
            and _address_of(region) not in used
            and covered[_address_of(region)] == region.untyped_storage().nbytes() > 0
        }


def _device_for(
    tensor: torch.Tensor, counterpart: torch.Tensor | None, gpu: torch.device | None
) -> torch.device:
    """Return the device on which a restored tensor belongs.

    A tensor from the host stays where it is. One from a GPU goes to its counterpart's GPU, or else
    to `gpu`, unless the part has no GPU. A sharded tensor, or one of unknown origin, follows its
    counterpart.
    """
    origin = origin_of(tensor)
    if origin is Origin.UNKNOWN or is_sharded(tensor):
        return tensor.device if counterpart is None else counterpart.device
    if origin is Origin.HOST or gpu is None:
        return tensor.device
    return counterpart.device if counterpart is not None and counterpart.is_cuda else gpu


def _loads_within_memory(part: Part, state: dict[str, object]) -> bool:
    try:
        part.load(state)
    except torch.OutOfMemoryError:
        return False
    return True


def _move_kept_tensors(part: Part, devices: Mapping[str, torch.device]) -> None:
    """Move the part's own tensors, as `Module.to` does, into the memory that it has freed."""
    with contextlib.suppress(torch.OutOfMemoryError):
        for path, tensor in _tensors_of(part).items():
            if path in devices and not is_sharded(tensor):
                tensor.data = tensor.data.to(devices[path])


def _not_copied_by_torch(part: Part, loaded: Tensors, own: Tensors) -> Tensors:
    if isinstance(part.owner, torch.optim.Optimizer):
        # torch leaves the scalar `step` where it is.
        copied = {path for path, it in loaded.items() if _PER_PARAMETER.match(path) and it.dim()}
    else:
        weights = set(map(_address_of, _weights_of(part.owner)))
        copied = {path for path, it in own.items() if it.numel() and _address_of(it) in weights}
    return {path: it for path, it in loaded.items() if path not in copied}


def _warn_if_on_cpu(part: Part, warning_by_path: Mapping[str, str]) -> None:
    """Log the warning for the first of these paths whose tensor the part has kept on the CPU."""
    # This calls `save` even without warnings, since another rank of the group may have some.
    for path, tensor in _tensors_of(part).items():
        if path in warning_by_path and tensor.is_cpu:
            log.warning(warning_by_path[path], part.name, path)
            return


def _has_room(device: torch.device, size: int) -> bool:
    if device.type != "cuda":
        return True
    free, total = torch.cuda.mem_get_info(device)
    allowed = torch.cuda.get_per_process_memory_fraction(device) * total
    usable = min(free + torch.cuda.memory_reserved(device), allowed)
    return size <= FREE_MEMORY_SHARE * (usable - torch.cuda.memory_allocated(device))


def _tensors_of(part: Part) -> Tensors:
    # Saving an optimizer would start its search for schedulers, which may not exist yet.
    if isinstance(part.owner, torch.optim.Optimizer):
        return {}
    try:
        return _tensors_in(dict(part.save()))
    except Exception:
        # The script's function may need what only the load sets. The devices from which the tensors
        # were sent or saved decide then.
        log.debug("%r has no state to take the devices from", part.name, exc_info=True)
        return {}


def _tensors_in(value: object, path: str = "") -> Tensors:
    """Return the dense tensors within nested containers, except lazy and meta tensors."""
    if isinstance(value, torch.Tensor):
        return {path: value} if _has_bytes(value) else {}
    tensors: Tensors = {}
    for key, item in _items_of(value):
        tensors |= _tensors_in(item, f"{path}[{key!r}]")
    return tensors


def _with_tensors(value: Any, tensors: Tensors, path: str = "") -> Any:
    """Return the value with these tensors. Only the containers that hold them are copied."""
    changes = {}
    for key, item in _items_of(value):
        if (new := _with_tensors(item, tensors, f"{path}[{key!r}]")) is not item:
            changes[key] = new
    if not changes:
        return tensors.get(path, value)
    changed = list(value) if isinstance(value, tuple) else copy.copy(value)
    for key, item in changes.items():
        changed[key] = item
    return tuple(changed) if isinstance(value, tuple) else changed


def _items_of(value: object) -> list[tuple[Any, object]]:
    """Return the items of a container that may hold tensors, with their keys or indices."""
    if not isinstance(value, dict | list | tuple | collections.deque):
        return []
    items = value.items() if isinstance(value, dict) else enumerate(value)
    return [(key, item) for key, item in items if type(item) not in SCALARS]


def _has_bytes(tensor: torch.Tensor) -> bool:
    is_lazy = torch.nn.parameter.is_lazy(tensor)
    return not is_lazy and tensor.layout is torch.strided and not tensor.is_meta


def _regions_of(tensors: Tensors) -> dict[TensorsOfRegion, torch.Tensor]:
    """Return the memory of the tensors that are not sharded. Those that overlap share a region."""
    manifest, sources = lay_out({path: it for path, it in tensors.items() if not is_sharded(it)})
    return dict(zip(tensors_by_region(manifest), sources, strict=True))


def _views(layout: TensorsOfRegion, region: torch.Tensor) -> Tensors:
    return {node.path: view_of(region, node) for node in layout}


def _weights_of(owner: object) -> Iterator[torch.Tensor]:
    if isinstance(owner, torch.nn.Module):
        yield from filter(
            _has_bytes, itertools.chain(owner.parameters(), torch.nn.Module.buffers(owner))
        )
    elif isinstance(owner, torch.optim.Optimizer):
        for group in owner.param_groups:
            yield from filter(_has_bytes, group["params"])


def _first_gpu(tensors: Iterable[torch.Tensor]) -> torch.device | None:
    return next((tensor.device for tensor in tensors if tensor.is_cuda), None)


def _address_of(tensor: torch.Tensor) -> int:
    """Return the storage's address. Unlike `untyped_storage`, this works for any subclass."""
    local = local_of(tensor)
    return local.data_ptr() - int(local.storage_offset()) * local.element_size()
