"""Reads the options of torch's DistributedDataParallel that a script passes to Everstep's.

An option takes effect, or is ignored because it only tunes torch's class, or raises ConfigError.
"""

import dataclasses
import math
import numbers
from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist

from everstep.errors import ConfigError
from everstep.replica_groups.members_group import MembersGroup

# In torch these options affect only speed or which models work, never a result.
_IGNORED = (
    "find_unused_parameters",
    "static_graph",
    "skip_all_reduce_unused_params",
    "bucket_cap_mb_list",
    "batched_grad_copy",
    "lazy_bucket_allocation",
    "delay_all_reduce_named_params",
    "param_to_hook_all_reduce",
    "output_device",
    "dim",
    "check_reduction",
)
_SUPPORTED = (
    "broadcast_buffers",
    "forward_sync_buffers",
    "init_sync",
    "device_ids",
    "gradient_as_bucket_view",
    "bucket_cap_mb",
)
# These options raise ConfigError, with the remedy that is given here. Only two values are accepted:
# None, and a process group for which `_spans_all_members` is True.
_REFUSED = {
    "mixed_precision": "omit it, and run the forward pass within torch.autocast(...)",
    "device_mesh": "omit it. The gradients are averaged over all replica groups",
    "process_group": "omit it. The gradients are averaged over all replica groups",
}


@dataclasses.dataclass(frozen=True)
class DdpOptions:
    """The options that take effect."""

    # Whether the first group's buffers are broadcast before each forward pass.
    shares_buffers: bool
    # Whether the first group's parameters, and its buffers, are broadcast before the first step.
    shares_initial_parameters: bool
    shares_initial_buffers: bool
    # The tensors among the arguments of a forward pass are moved to this device.
    input_device: torch.device | None
    # `gradient_as_bucket_view`: whether a `.grad` may be replaced by a view of a bucket.
    may_replace_gradients: bool
    bucket_bytes: int | None


def parse_options(options: Mapping[str, Any], module: torch.nn.Module) -> DdpOptions:
    """Parse these keyword arguments. Raises ConfigError for an unknown or unsupported one."""
    unknown = sorted(options.keys() - {*_IGNORED, *_SUPPORTED, *_REFUSED})
    if unknown:
        raise ConfigError(
            f"es.DistributedDataParallel does not support {', '.join(unknown)}: omit it"
        )
    for name, remedy in _REFUSED.items():
        if options.get(name) is not None and not _spans_all_members(options[name]):
            raise ConfigError(f"es.DistributedDataParallel does not support this {name}: {remedy}")

    # torch has two options for buffers. If both are given, `forward_sync_buffers` counts.
    shares_buffers = True
    skips_initial_buffers = False
    if options.get("forward_sync_buffers") is not None:
        shares_buffers = bool(options["forward_sync_buffers"])
    elif options.get("broadcast_buffers") is not None:
        shares_buffers = bool(options["broadcast_buffers"])
        # Only this option also turns off the broadcast of the buffers before the first step.
        skips_initial_buffers = not shares_buffers
    init_sync = bool(options.get("init_sync", True))
    return DdpOptions(
        shares_buffers=shares_buffers,
        shares_initial_parameters=init_sync,
        shares_initial_buffers=init_sync and not skips_initial_buffers,
        input_device=_input_device(options.get("device_ids"), module),
        may_replace_gradients=bool(options.get("gradient_as_bucket_view")),
        bucket_bytes=_bucket_bytes(options.get("bucket_cap_mb")),
    )


def _bucket_bytes(megabytes: object) -> int | None:
    if megabytes is None:
        return None
    if not isinstance(megabytes, numbers.Real) or not 0 <= float(megabytes) < math.inf:
        raise ConfigError(f"bucket_cap_mb={megabytes!r} must be a size in MiB, such as 25")
    return max(1, int(float(megabytes) * (1 << 20)))


def check_reduce_dtype(dtype: object) -> None:
    if dtype not in (None, torch.bfloat16, torch.float16, torch.float32):
        raise ConfigError(
            f"reduce_dtype cannot be {dtype!r}: use torch.bfloat16, torch.float16 or "
            "torch.float32, or omit it"
        )


def dtype_of_hook(state: object, hook: object) -> torch.dtype | None:
    """Return the dtype in which a hook of torch's sends gradients, or None for their own."""
    # Only a script with a hook needs this import, and that script has made it already.
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

    if hook is default_hooks.bf16_compress_hook:
        dtype = torch.bfloat16
    elif hook is default_hooks.fp16_compress_hook:
        dtype = torch.float16
    elif hook is default_hooks.allreduce_hook:
        dtype = None
    else:
        raise ConfigError(
            f"Everstep cannot run the hook {getattr(hook, '__name__', hook)}, since it must be "
            "able to repeat a reduction after a failure: pass torch's bf16_compress_hook or "
            "fp16_compress_hook itself, or remove register_comm_hook()"
        )
    if state is not None and not _spans_all_members(state):
        raise ConfigError(
            "the gradients are averaged over all replica groups: pass None as the hook's state"
        )
    return dtype


def _spans_all_members(group: object) -> bool:
    """Return whether this is Everstep's process group of all members, or torch's default group."""
    return isinstance(group, MembersGroup) or group is dist.group.WORLD


def _input_device(device_ids: Any, module: torch.nn.Module) -> torch.device | None:
    """Return the module's device if `device_ids` is not empty and the module is on one GPU."""
    devices = {parameter.device for parameter in module.parameters()}
    if not device_ids or len(devices) != 1:
        return None
    (device,) = devices
    return None if device.type == "cpu" else device
