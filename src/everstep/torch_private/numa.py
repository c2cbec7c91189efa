"""Asks torch's private `_get_logical_cpus_to_bind_to` which CPUs are near each GPU.

launcher/config/machine.py runs this in a subprocess, because an agent does not import torch.
"""

import torch
from torch.numa import binding


def cpus_near_gpus(mode: str) -> list[list[int]]:
    """Return for each visible GPU the CPUs that torchrun's `--numa-binding=mode` would choose."""
    options = binding.NumaOptions(binding.AffinityMode(mode))
    return [
        sorted(binding._get_logical_cpus_to_bind_to(device_index=gpu, numa_options=options))
        for gpu in range(torch.cuda.device_count())
    ]
