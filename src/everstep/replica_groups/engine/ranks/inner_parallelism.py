"""Recognises what a group's ranks do among themselves: FSDP, tensor parallelism, torch's DDP.

FSDP2 (`fully_shard`) and tensor parallelism turn the parameters into DTensors. Rank r of every
group holds the same shard of each parameter, and reduces that shard's gradient. This module does
not import torch's FSDP package: if the script uses FSDP, the package is in `sys.modules` already.
"""

import itertools
import sys

import torch

from everstep.state.sharded import is_sharded
from everstep.torch_private.modules import flat_shards, fsdp2_reduce_dtype


class FlatState:
    """Saves and loads this rank's shards and buffers of a module that FSDP1 has flattened.

    It is used in place of the module's own `state_dict()`, and needs no collective.
    """

    def __init__(self, module: torch.nn.Module) -> None:
        self._module = module

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Return the live tensors, and no copies."""
        shards = {
            f"flat_param.{number}": shard for number, shard in enumerate(flat_shards(self._module))
        }
        return {**shards, **dict(self._module.named_buffers())}

    def load_state_dict(self, state: dict[str, torch.Tensor]) -> None:
        with torch.no_grad():
            for name, own in self.state_dict().items():
                own.copy_(state[name])


def parameters_in_order(module: torch.nn.Module) -> list[torch.nn.Parameter]:
    """Return each parameter once, beginning with those whose gradients are ready last.

    Without FSDP2 this is the order of `module.parameters()`. FSDP2 finishes all gradients of a
    sharded module together, when the backward pass leaves it. The pass leaves the outermost module
    last. That module's parameters are therefore listed first, even those of an output layer.
    """
    # Each list has the parameters that one FSDP2 module reduces together. The first list takes the
    # parameters that are outside of all FSDP2 modules.
    parameter_lists: list[list[torch.nn.Parameter]] = [[]]
    _collect_by_fsdp_module(module, parameter_lists[0], parameter_lists)
    return list(dict.fromkeys(itertools.chain.from_iterable(parameter_lists)))


def _collect_by_fsdp_module(
    module: torch.nn.Module,
    current_list: list[torch.nn.Parameter],
    all_lists: list[list[torch.nn.Parameter]],
) -> None:
    """Add the module's parameters to `current_list`. Each FSDP2 module begins a new list."""
    if _is_fsdp_instance(module, "FSDPModule"):
        current_list = []
        all_lists.append(current_list)
    current_list.extend(module.parameters(recurse=False))
    for child in module.children():
        _collect_by_fsdp_module(child, current_list, all_lists)


def fsdp2_reduce_dtypes(module: torch.nn.Module) -> dict[int, torch.dtype]:
    """Map the id of each parameter for which FSDP2 was given a `reduce_dtype` to that dtype."""
    found: dict[int, torch.dtype | None] = {}
    # An inner module comes later, so its policy replaces that of the outer one.
    for submodule in module.modules():
        if _is_fsdp_instance(submodule, "FSDPModule"):
            sharded = filter(is_sharded, submodule.parameters())
            found |= dict.fromkeys(map(id, sharded), fsdp2_reduce_dtype(submodule))
    return {parameter_id: dtype for parameter_id, dtype in found.items() if dtype is not None}


def changes_gradients_at_the_end(module: torch.nn.Module) -> bool:
    """Return whether a gradient may still change after its parameter's hooks have run.

    If so, the Reducer must not read any gradient before the backward pass has ended.

    torch's DDP and FSDP1 change the gradients at the end of the pass. FSDP2 does not, except with
    CPUOffloadPolicy: then some versions of torch call the hooks while the gradient is still being
    copied to the CPU.
    """
    # Parameters on the CPU of a machine that has a GPU are taken as a sign of CPUOffloadPolicy.
    may_offload = count_fsdp2_modules(module) > 0 and torch.cuda.is_available()
    if may_offload and not all(parameter.is_cuda for parameter in module.parameters()):
        return True
    return any(
        _is_torchs_ddp(submodule) or _is_fsdp_instance(submodule, "FullyShardedDataParallel")
        for submodule in module.modules()
    )


def _is_torchs_ddp(module: torch.nn.Module) -> bool:
    # Everstep's wrapper is a subclass that has no process group.
    is_ddp = isinstance(module, torch.nn.parallel.DistributedDataParallel)
    return is_ddp and "process_group" in vars(module)


def count_fsdp2_modules(module: torch.nn.Module) -> int:
    """Count the modules within this one, itself included, that `fully_shard` was called on."""
    return sum(_is_fsdp_instance(submodule, "FSDPModule") for submodule in module.modules())


def spans_ranks(module: torch.nn.Module) -> bool:
    """Return whether the module works across the ranks by itself: DTensors, FSDP, torch's DDP."""
    return any(map(is_sharded, module.parameters())) or any(
        _is_torchs_ddp(submodule)
        or _is_fsdp_instance(submodule, "FullyShardedDataParallel")
        or _is_fsdp_instance(submodule, "FSDPModule")
        for submodule in module.modules()
    )


def has_parameters_of_each_rank(module: torch.nn.Module) -> bool:
    """Return whether the module has parameters that DDP is told to ignore.

    Such parameters may differ between the ranks, as the experts of a mixture of experts do.
    """
    ignored = set(getattr(module, "_ddp_params_and_buffers_to_ignore", ()))
    return any(name in ignored for name, _ in module.named_parameters())


def is_tensor_parallel(module: torch.nn.Module) -> bool:
    """Return whether the module is sharded without FSDP2, so that its ranks share a batch."""
    return any(map(is_sharded, module.parameters())) and not count_fsdp2_modules(module)


def redistribute_gradient(parameter: torch.Tensor) -> None:
    """Give a DTensor's gradient the placements that its parameter has.

    With tensor parallelism a gradient may be `Partial`: each rank holds one term of a sum, which
    the optimizer would add up later. This function adds the terms now, before the gradient is
    averaged over the groups. That takes a collective among the group's ranks.

    The reason is that the average must have the same placements in all groups. A group that has not
    used the parameter receives the average in a new `.grad`, which has the parameter's placements.
    """
    gradient = parameter.grad
    if gradient is None or not is_sharded(gradient):
        return
    if gradient.placements == parameter.placements:  # type: ignore[attr-defined]
        return
    with torch.no_grad():
        parameter.grad = gradient.redistribute(placements=parameter.placements)  # type: ignore[attr-defined]


def _is_fsdp_instance(module: torch.nn.Module, name: str) -> bool:
    """Return whether the module is an instance of this class of torch.distributed.fsdp."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    return fsdp is not None and isinstance(module, getattr(fsdp, name))
