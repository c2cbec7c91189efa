"""Placeholders for the names of torchft that Everstep lacks.

A script often imports more than it uses, such as the process groups of all backends. So such a name
can be imported, subclassed and used in an annotation. Only a call fails.
"""

import functools
from typing import NoReturn

from everstep.errors import ConfigError

# These are the public classes and functions of torchft 0.2.0 that torchft.py does not define.
UNSUPPORTED = frozenset(
    {
        "CheckpointTransport",
        "DummyContext",
        "ErrorSwallowingProcessGroupWrapper",
        "ExceptionWithTraceback",
        "FakeProcessGroupWrapper",
        "LighthouseClient",
        "LighthouseServer",
        "ManagerClient",
        "ManagerServer",
        "ParameterServer",
        "ProcessGroup",
        "ProcessGroupBaby",
        "ProcessGroupBabyXCCL",
        "ProcessGroupDummy",
        "ProcessGroupTorchComms",
        "ProcessGroupWrapper",
        "ProcessGroupXCCL",
        "Quorum",
        "QuorumMember",
        "TeeLogExporter",
        "allocate_reduce_scatter_output",
        "allreduce_quantized",
        "context_timeout",
        "create_store_client",
        "extract_local_tensor",
        "extract_trailing_digits",
        "fused_dequantize_from_fp8",
        "fused_quantize_into_fp8",
        "fused_reduce_fp8",
        "future_timeout",
        "future_wait",
        "get_context",
        "get_padded_sizes",
        "get_stream_context",
        "get_timeout",
        "hsdp",
        "main",
        "record_event",
        "reduce_scatter_quantized",
        "setup_logger",
        "shutdown",
        "stream_timeout",
        "synchronize",
        "trigger_nccl_fr_trace_through_pipe",
        # The proactive-recovery fork still has these two.
        "ManagedDeviceMesh",
        "ft_init_device_mesh",
    }
)


def advice(name: str) -> str:
    return f"Everstep does not provide torchft's {name}: `everstep help from-torchft` lists the alternatives"


@functools.cache
def placeholder(name: str) -> type:
    """Return a class of this name that raises ConfigError when it is called."""

    def refuse(*_: object, **__: object) -> NoReturn:
        raise ConfigError(advice(name))

    return type(name, (), {"__new__": refuse})
