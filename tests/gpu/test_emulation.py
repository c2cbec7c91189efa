"""The emulation refuses to mix devices where CUDA does, and only there."""

import pytest
import torch

from tests.gpu import EMULATED

pytestmark = EMULATED

REFUSED = {
    "add": lambda gpu, cpu: gpu + cpu,
    "one element": lambda gpu, cpu: gpu + cpu[:1],
    "in place": lambda gpu, cpu: cpu.lerp_(gpu, 0.1),
    "into a scalar": lambda gpu, cpu: cpu[0].add_(gpu[0]),
    "out": lambda gpu, cpu: torch.neg(gpu, out=cpu),
    "cat": lambda gpu, cpu: torch.cat([gpu, cpu]),
    "stack of scalars": lambda gpu, cpu: torch.stack([gpu[0], cpu[0]]),
    "equal scalars": lambda gpu, cpu: torch.equal(gpu[0], cpu[0]),
    "matmul": lambda gpu, cpu: gpu @ cpu,
    "indices on the GPU": lambda gpu, cpu: cpu[gpu.long()],
    "index_select": lambda gpu, cpu: gpu.index_select(0, cpu.long()),
    "foreach": lambda gpu, cpu: torch._foreach_add_([cpu], [gpu]),
    "generator": lambda gpu, _: gpu.normal_(generator=torch.Generator()),
}
ACCEPTED = {
    "scalar": lambda gpu, cpu: gpu * cpu[0],
    "scalar first": lambda gpu, cpu: cpu[0] * gpu,
    "copy": lambda gpu, cpu: gpu.copy_(cpu.double()),
    "indices on the CPU": lambda gpu, cpu: gpu[cpu.long()],
    "index_put": lambda gpu, cpu: gpu.index_put_((cpu.long(),), cpu[0]),
    "foreach in pairs": lambda gpu, cpu: torch._foreach_mul([gpu, cpu], [gpu, cpu])[0],
}


@pytest.mark.parametrize("name", REFUSED)
def test_an_operation_on_mixed_devices_raises(name):
    with pytest.raises(RuntimeError, match="device"):
        REFUSED[name](torch.ones(3).cuda(), torch.ones(3))


@pytest.mark.parametrize("name", ACCEPTED)
def test_scalars_indices_and_copies_may_come_from_the_cpu(name):
    result = ACCEPTED[name](torch.ones(3).cuda(), torch.ones(3))
    assert result.is_cuda
    assert result.tolist() == [1, 1, 1]
