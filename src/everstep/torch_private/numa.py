"""Asks torch's private `_get_logical_cpus_to_bind_to` which CPUs are near each GPU.

launcher/config/machine.py runs this in a subprocess, because an agent does not import torch.
"""

import functools
import inspect

import torch


def cpus_near_gpus(mode: str) -> list[list[int]]:
    """Return for each visible GPU the CPUs that torchrun's `--numa-binding=mode` would choose."""
    # This raises for a torch that cannot bind, even if the machine has no GPU.
    question_about(0, mode)
    return [sorted(question_about(gpu, mode)()) for gpu in range(torch.cuda.device_count())]


def question_about(gpu: int, mode: str) -> functools.partial[set[int]]:
    """Return the call of torch's function for this GPU, with this release's arguments."""
    # Older releases of torch do not have this module.
    from torch.numa import binding

    near = binding._get_logical_cpus_to_bind_to
    options = binding.NumaOptions(binding.AffinityMode(mode))
    # torch 2.14 has renamed the argument.
    name = "gpu_index" if "gpu_index" in inspect.signature(near).parameters else "device_index"
    return functools.partial(near, numa_options=options, **{name: gpu})
