"""torch's operations on CUDA tensors, computed by its CPU kernels on the same memory.

If the stream is idle, the calling thread computes the operation at once. Otherwise the operation is
queued, and the host continues with outputs that are not written yet, as it does on a GPU. Plain
copies stay torch's own, and go through the emulated runtime.
"""

import atexit
import contextlib
import ctypes
import functools
import itertools
import os
import threading
import time
import traceback
import warnings

import torch
from fakegpu_devices import check_devices
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only

# These launch no kernel, or have none for the CPU that does the same.
LEFT_TO_TORCH = (
    *("empty", "resize_", "_resize", "set_", "is_set_to", "_efficientzero", "_local_scalar_dense"),
    *("as_strided", "view", "_reshape_alias", "unfold", "unbind", "split"),
    *("record_stream", "_pin_memory", "is_pinned", "_cudnn", "cudnn_", "_thnn"),
)
# These begin as one of those does, but launch a kernel.
COMPUTED = ("aten::split_with_sizes_copy.out", "aten::unfold_backward")
CPU = torch.device("cpu")
META = torch.device("meta")
CYCLES_PER_MICROSECOND = 1000
MICROSECONDS_MAX = 1 << 40

_runtime = ctypes.CDLL(os.environ["FAKEGPU_LIBRARY"])
_runtime.fakegpu_begin_operation.argtypes = [ctypes.c_void_p]
_runtime.fakegpu_queue_operation.argtypes = [ctypes.c_void_p, ctypes.c_long]
_runtime.fakegpu_finish.argtypes = [ctypes.c_void_p]
_runtime.fakegpu_wait.argtypes = [ctypes.c_void_p, ctypes.c_char_p]
_runtime.fakegpu_occupy.argtypes = [ctypes.c_void_p, ctypes.c_long]
_kernels = torch.library.Library("aten", "IMPL", "CUDA")
# The operations that wait in a stream, by number.
_queued = {}
_numbers = itertools.count()


class _Spent(threading.local):
    """The processor time that a thread has spent in emulated operations."""

    seconds = 0.0


spent = _Spent()


def install():
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch warns that its kernels are replaced
        for name in torch._C._dispatch_get_all_op_names():
            if _is_replaced(name):
                _kernels.impl(name, functools.partial(_timed, _compute, name))
        _kernels.impl("copy_", functools.partial(_timed, _copy))
    for kind in ("flash", "mem_efficient", "cudnn"):
        getattr(torch.backends.cuda, f"enable_{kind}_sdp")(False)
    torch.backends.cudnn.enabled = False
    torch.cuda._sleep = _occupy
    ctypes._dlopen = functools.partial(_open_library, ctypes._dlopen)
    _runtime.fakegpu_compute_with(_compute_queued)
    atexit.register(_runtime.fakegpu_compute_with, None)


def _open_library(dlopen, name, *arguments):
    """Open a library for ctypes. Whoever finds CUDA's runtime by its name gets the emulation."""
    handle = dlopen(name, *arguments)
    return _runtime._handle if str(name).startswith("libcudart.so") else handle


def _timed(function, /, *args, **kwargs):
    before, began_at = spent.seconds, time.thread_time()
    try:
        return function(*args, **kwargs)
    finally:
        spent.seconds = before + time.thread_time() - began_at


def _is_replaced(name):
    return name in COMPUTED or (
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
    if name == "aten::native_layer_norm_backward":
        return _layer_norm_backward
    for value, declared in zip(args, operation._schema.arguments, strict=False):
        if isinstance(value, int | float | complex) and isinstance(declared.type, torch.TensorType):
            return operation.overloadpacket
    return operation


def _layer_norm_backward(gradient, x, shape, mean, rstd, weight, *rest):
    """A GPU keeps the statistics in float32, but the CPU wants them in the weight's dtype."""
    mean, rstd = (it.to((x if weight is None else weight).dtype) for it in (mean, rstd))
    return torch.ops.aten.native_layer_norm_backward(gradient, x, shape, mean, rstd, weight, *rest)


def _compute(name, *args, **kwargs):
    check_devices(_operation(name), args, kwargs)
    if name.startswith("aten::_foreach_") and name.partition(".")[0].endswith("_"):
        # These kernels count their writes themselves, where other operations leave it to autograd.
        torch.autograd.graph.increment_version(args[0])
    call = _Call(name)
    host_args = call.to_host(args)
    host_kwargs = {key: call.to_host(value) for key, value in kwargs.items()}
    operation = _taking(name, args)
    with torch.cuda.device(call.device):
        is_idle = _begin_operation()
        if _needs_values(name, args, kwargs):
            _runtime.fakegpu_wait(_current_stream(), name.encode())
        elif not is_idle:
            # Random numbers are drawn in the host's order, from the CPU's generator.
            if torch.Tag.nondeterministic_seeded not in _operation(name).tags:
                with contextlib.suppress(_UnknownShapes):
                    return call.queue(operation, host_args, host_kwargs)
            _runtime.fakegpu_finish(_current_stream())
        return call.to_device(operation(*host_args, **host_kwargs))


def _begin_operation():
    """Return whether the current stream is idle."""
    if _runtime.fakegpu_has_failed():
        raise torch.AcceleratorError("CUDA error: an illegal memory access was encountered")
    return _runtime.fakegpu_begin_operation(_current_stream())


def _queue(compute):
    number = next(_numbers)
    _queued[number] = compute
    _runtime.fakegpu_queue_operation(_current_stream(), number)


@ctypes.CFUNCTYPE(None, ctypes.c_long)
def _compute_queued(number):
    try:
        with torch.inference_mode():
            _queued.pop(number)()
    except Exception:
        # On a GPU, this would be a failed assertion in the kernel.
        traceback.print_exc()
        _runtime.fakegpu_fail()


class _UnknownShapes(Exception):
    """torch cannot tell an operation's outputs without computing it."""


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

    def queue(self, operation, args, kwargs):
        """Queue the operation, and return its outputs.

        As with a real kernel, nothing keeps its tensors alive: the queue has only their addresses.
        """
        originals = {}

        def to_meta(value):
            if isinstance(value, torch.device):
                return META
            if id(value) not in self._tensors:
                return value
            meta = torch.empty_strided(value.shape, value.stride(), dtype=value.dtype, device=META)
            originals[id(meta)] = (self._tensors[id(value)][0], meta)
            return meta

        try:
            shapes = operation(*tree_map(to_meta, args), **tree_map(to_meta, kwargs))
        except (RuntimeError, TypeError) as error:
            raise _UnknownShapes from error
        if any(tensor.shape != meta.shape for tensor, meta in originals.values()):
            raise _UnknownShapes  # An `out` argument is resized.

        def to_output(meta):
            return originals[id(meta)][0] if id(meta) in originals else _empty_on_device(meta)

        outputs = tree_map_only(torch.Tensor, to_output, shapes)
        new = {
            position: _on_host(output)
            for position, (meta, output) in enumerate(
                zip(tree_leaves(shapes), tree_leaves(outputs), strict=True)
            )
            if isinstance(meta, torch.Tensor) and id(meta) not in originals
        }
        # A kernel gets the values of the host's tensors at its launch.
        args, kwargs = tree_map_only(
            torch.Tensor, lambda it: it if id(it) in self._tensors else it.clone(), (args, kwargs)
        )

        def compute():
            results = tree_leaves(operation(*args, **kwargs))
            for position, output in new.items():
                # Where a GPU's kernel has an unused output, the CPU's may have an empty one.
                if results[position] is not None and results[position].numel():
                    output.copy_(results[position])

        _queue(compute)
        return outputs

    def to_device(self, value):
        if isinstance(value, list | tuple):
            items = [self.to_device(item) for item in value]
            return items if isinstance(value, list) else tuple(items)
        if not isinstance(value, torch.Tensor):
            return value
        if id(value) not in self._tensors:
            tensor = _empty_on_device(value)
            _on_host(tensor).copy_(value)
            return tensor
        tensor, view = self._tensors[id(value)]
        # An `out` argument may have been resized.
        if tensor.shape != view.shape:
            _on_host(tensor.resize_(view.shape)).copy_(view)
        return tensor


def _empty_on_device(like):
    return torch.empty_strided(like.shape, like.stride(), dtype=like.dtype, device="cuda")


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
        is_idle = _begin_operation()
        compute = functools.partial(_on_host(target).copy_, _on_host(source))
        on_host = [tensor for tensor in (target, source) if not tensor.is_cuda]
        if on_host and not (non_blocking and on_host[0].is_pinned()):
            _runtime.fakegpu_wait(_current_stream(), b"a copy between host and device")
            is_idle = True
        if is_idle:
            compute()
        else:
            _queue(compute)
    return target


def _occupy(cycles):
    """Keep the current stream busy, as `torch.cuda._sleep` does."""
    microseconds = min(cycles // CYCLES_PER_MICROSECOND, MICROSECONDS_MAX)
    _runtime.fakegpu_occupy(_current_stream(), microseconds)


def _current_stream():
    return torch._C._cuda_getCurrentRawStream(torch._C._cuda_getDevice())
