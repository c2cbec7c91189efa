"""torchtitan trains on GPUs, and picks its device when it is imported. Call this before that."""

import types

import torch
from torch.distributed.fsdp import FSDPModule


def pretend_that_the_cpu_is_a_gpu():
    cpu = types.SimpleNamespace(**{it: getattr(torch.cpu, it) for it in torch.cpu.__all__})
    cpu.get_device_name = lambda _: "CPU"
    cpu.memory_stats = lambda _: {}
    cpu.current_device = lambda: 0
    cpu.get_device_properties = lambda _: types.SimpleNamespace(total_memory=1)
    cpu.reset_peak_memory_stats = cpu.empty_cache = lambda: None
    torch._utils._get_available_device_type = lambda: "cpu"
    torch._utils._get_device_module = lambda _: cpu
    divide = FSDPModule.set_gradient_divide_factor

    def divide_after_sum(module, factor):
        """Gloo lacks the reduction that a factor asks for."""
        divide(module, factor)
        module.set_force_sum_reduction_for_comms(True)

    FSDPModule.set_gradient_divide_factor = divide_after_sum
