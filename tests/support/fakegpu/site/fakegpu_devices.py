"""Refuses CPU tensors and generators in a CUDA operation, wherever torch's CUDA kernels do.

torch generates a check that all tensors are on one device for each operation, unless its entry in
native_functions.yaml has `device_check: NoCheck`. Most of those accept a CPU tensor without
dimensions as an input, since its value is passed to the kernel.
"""

import functools
import importlib.resources
import re

import torch

# These operations read the named arguments on the host, or copy them themselves.
ON_ANY_DEVICE = {
    "index": {"indices"},
    "_index_put_impl_": {"indices"},
    "_foreach_copy_": {"self", "src"},
    "_foreach_addcdiv": {"scalars"},
    "_foreach_addcdiv_": {"scalars"},
    "_foreach_addcmul": {"scalars"},
    "_foreach_addcmul_": {"scalars"},
    "_fused_adam_": {"lr"},
    "_fused_adamw_": {"lr"},
    "_fused_sgd_": {"lr"},
}


def check_devices(operation, args, kwargs):
    """Raise RuntimeError if CUDA would refuse these arguments for their devices."""
    schema = operation._schema
    name = schema.name.removeprefix("aten::")
    values = [*args, *kwargs.values()]
    for value in values:
        if isinstance(value, torch.Generator) and value.device.type == "cpu":
            raise RuntimeError("Expected a 'cuda' device type for generator but found 'cpu'")
    if not any(tensor.is_cpu for value in values for tensor in _tensors_in(value)):
        return
    declared = {it.name: it for it in schema.arguments}
    given = dict(zip(declared, args, strict=False)) | kwargs
    for key in ON_ANY_DEVICE.get(name, ()):
        given.pop(key, None)
    is_unchecked = operation.__name__.removesuffix(".default") in _unchecked_operations()
    is_foreach = name.startswith("_foreach_")
    for call in _calls_by_position(given) if is_foreach else [given]:
        tensors = [(key, it) for key, value in call.items() for it in _tensors_in(value)]
        if is_foreach and not any(tensor.is_cuda for _, tensor in tensors):
            continue
        for key, tensor in tensors:
            alias = declared[key].alias_info
            is_scalar_input = tensor.dim() == 0 and not (alias and alias.is_write)
            if tensor.is_cpu and not (is_scalar_input and (is_unchecked or is_foreach)):
                raise RuntimeError(
                    "Expected all tensors to be on the same device, but found at least two "
                    f"devices, cuda and cpu! (the argument {key} of {operation})"
                )


def _calls_by_position(given):
    """Yield the single operations that a `_foreach_` operation on mixed devices falls back to."""
    lists = {key: it for key, it in given.items() if isinstance(it, list | tuple)}
    for items in zip(*lists.values(), strict=False):
        yield given | dict(zip(lists, items, strict=True))


def _tensors_in(value):
    items = value if isinstance(value, list | tuple) else [value]
    return [it for it in items if isinstance(it, torch.Tensor)]


@functools.cache
def _unchecked_operations():
    # A YAML parser would take seconds in each process.
    file = importlib.resources.files("torchgen") / "packaged/ATen/native/native_functions.yaml"
    entries = file.read_text().split("\n- func: ")[1:]
    return {it.partition("(")[0] for it in entries if re.search(r"\n +device_check: NoCheck", it)}
