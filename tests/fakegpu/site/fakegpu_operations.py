"""torch's operations on CUDA tensors, computed by its CPU kernels on the same memory.

The calling thread computes each one, once its stream has finished what was queued before. Plain
copies stay torch's own: they go through the emulated runtime, and are as asynchronous as on a GPU.
"""

import ctypes
import functools
import os
import warnings

import torch

# These launch no kernel, or have none for the CPU that does the same.
LEFT_TO_TORCH = (
    *("empty", "resize_", "_resize", "set_", "is_set_to", "_efficientzero", "_local_scalar_dense"),
    *("as_strided", "view", "_reshape_alias", "unfold", "unbind", "split"),
    *("record_stream", "_pin_memory", "is_pinned", "_cudnn", "cudnn_", "_thnn"),
)
CPU = torch.device("cpu")
CYCLES_PER_MICROSECOND = 1000
MICROSECONDS_MAX = 1 << 40

_runtime = ctypes.CDLL(os.environ["FAKEGPU_LIBRARY"])
_runtime.fakegpu_begin_operation.argtypes = [ctypes.c_void_p]
_runtime.fakegpu_wait.argtypes = [ctypes.c_void_p, ctypes.c_char_p]
_runtime.fakegpu_occupy.argtypes = [ctypes.c_void_p, ctypes.c_long]
_kernels = torch.library.Library("aten", "IMPL", "CUDA")


def install():
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch warns that its kernels are replaced
        for name in torch._C._dispatch_get_all_op_names():
            if _is_replaced(name):
                _kernels.impl(name, functools.partial(_compute, name))
        _kernels.impl("copy_", _copy)
    for kind in ("flash", "mem_efficient", "cudnn"):
        getattr(torch.backends.cuda, f"enable_{kind}_sdp")(False)
    torch.backends.cudnn.enabled = False
    torch.cuda._sleep = _occupy


def _is_replaced(name):
    return (
        name.startswith("aten::")
        and not name.removeprefix("aten::").startswith(LEFT_TO_TORCH)
        and torch._C._dispatch_has_kernel_for_dispatch_key(name, "CUDA")
        and torch._C._dispatch_has_computed_kernel_for_dispatch_key(name, "CPU")
    )


@functools.cache
def _operation(name):
    base, _, overload = name.removeprefix("aten::").partition(".")
    return getattr(getattr(torch.ops.aten, base), overload or "default")


def _taking(name, args):
    """A number that stood for a tensor arrives as a number, which only another overload takes."""
    operation = _operation(name)
    for value, declared in zip(args, operation._schema.arguments, strict=False):
        if isinstance(value, int | float | complex) and isinstance(declared.type, torch.TensorType):
            return operation.overloadpacket
    return operation


def _compute(name, *args, **kwargs):
    call = _Call(name)
    host_args = call.to_host(args)
    host_kwargs = {key: call.to_host(value) for key, value in kwargs.items()}
    with torch.cuda.device(call.device):
        _runtime.fakegpu_begin_operation(_current_stream())
        if _needs_values(name, args, kwargs):
            _runtime.fakegpu_wait(_current_stream(), name.encode())
        result = _taking(name, args)(*host_args, **host_kwargs)
        return call.to_device(result)


def _needs_values(name, args, kwargs):
    """Return whether a real GPU's host must read a result back before the operation can return."""
    if name == "aten::index.Tensor":
        return any(index is not None and index.dtype == torch.bool for index in args[1])
    if kwargs.get("output_size") is not None:
        return False
    tags = _operation(name).tags
    return torch.Tag.data_dependent_output in tags or torch.Tag.dynamic_output_shape in tags


class _Call:
    """Translates the arguments of one operation for the CPU, and its results back."""

    def __init__(self, name):
        self.device = None
        self._name = name
        # Each CUDA tensor with its view for the CPU, by the id of the view.
        self._tensors = {}

    def to_host(self, value):
        if isinstance(value, torch.Tensor) and value.is_cuda:
            if self.device not in (None, value.device):
                raise RuntimeError(f"{self._name} got tensors on {self.device} and {value.device}")
            self.device = value.device
            view = _on_host(value)
            self._tensors[id(view)] = (value, view)
            return view
        if isinstance(value, list | tuple):
            return [self.to_host(item) for item in value]
        if isinstance(value, torch.device):
            self.device = self.device or value
            return CPU
        # Random numbers come from the CPU's generator.
        return None if isinstance(value, torch.Generator) else value

    def to_device(self, value):
        if isinstance(value, list | tuple):
            items = [self.to_device(item) for item in value]
            return items if isinstance(value, list) else tuple(items)
        if not isinstance(value, torch.Tensor):
            return value
        if id(value) not in self._tensors:
            tensor = torch.empty_strided(
                value.shape, value.stride(), dtype=value.dtype, device="cuda"
            )
            _on_host(tensor).copy_(value)
            return tensor
        tensor, view = self._tensors[id(value)]
        # An `out` argument may have been resized.
        if tensor.shape != view.shape:
            _on_host(tensor.resize_(view.shape)).copy_(view)
        return tensor


def _on_host(tensor):
    """Return a CPU tensor that has the same memory."""
    if not tensor.is_cuda:
        return tensor
    if tensor.numel() == 0:
        return torch.empty(tensor.shape, dtype=tensor.dtype, device=CPU)
    storage = tensor.untyped_storage()
    same = torch._C._construct_storage_from_data_pointer(storage.data_ptr(), CPU, storage.nbytes())
    view = torch.empty(0, dtype=tensor.dtype, device=CPU)
    return view.set_(same, tensor.storage_offset(), tensor.shape, tensor.stride())


def _copy(target, source, non_blocking=False):
    is_plain = (
        (target.dtype, target.shape) == (source.dtype, source.shape)
        and target.is_contiguous()
        and source.is_contiguous()
        and not (source.is_conj() or source.is_neg())
    )
    if is_plain:
        # Under the CPU's key lies the `copy_` for all devices, which calls cudaMemcpyAsync.
        keys = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
        return torch.ops.aten.copy_.default.redispatch(keys, target, source, non_blocking)
    with torch.cuda.device(target.device if target.is_cuda else source.device):
        _runtime.fakegpu_begin_operation(_current_stream())
        on_host = [tensor for tensor in (target, source) if not tensor.is_cuda]
        if on_host and not (non_blocking and on_host[0].is_pinned()):
            _runtime.fakegpu_wait(_current_stream(), b"a copy between host and device")
    _on_host(target).copy_(_on_host(source))
    return target


def _occupy(cycles):
    """Keep the current stream busy, as `torch.cuda._sleep` does."""
    microseconds = min(cycles // CYCLES_PER_MICROSECOND, MICROSECONDS_MAX)
    _runtime.fakegpu_occupy(_current_stream(), microseconds)


def _current_stream():
    return torch._C._cuda_getCurrentRawStream(torch._C._cuda_getDevice())
