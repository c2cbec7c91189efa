"""Asks torch's private `_get_logical_cpus_to_bind_to` which CPUs are near each GPU.

launcher/machine.py runs this in a subprocess, because an agent does not import torch.
"""

import torch


def cpus_near_gpus(mode: str) -> list[list[int]]:
    """Return for each visible GPU the CPUs that torchrun's `--numa-binding=mode` would choose."""
    # Older releases of torch do not have this module.
    from torch.numa import binding

    options = binding.NumaOptions(binding.AffinityMode(mode))
    near = binding._get_logical_cpus_to_bind_to
    return [
        sorted(near(gpu_index=index, numa_options=options))
        for index in range(torch.cuda.device_count())
    ]
