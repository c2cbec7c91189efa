"""The emulation draws from the CPU's generator, so this looks at the GPU's generator itself."""

import zlib

import torch
from torch.utils.data import DataLoader

import everstep as es
from tests.gpu import EMULATED
from tests.support.kit.loop import wrap

pytestmark = EMULATED


def test_the_gpus_generator_is_seeded_for_each_batch_and_then_restored():
    inputs = torch.randn(64, 4)
    net = torch.nn.Sequential(torch.nn.Linear(4, 1)).cuda()
    torch.cuda.manual_seed(7)
    own_state = torch.cuda.get_rng_state()
    seeds = []
    with es.Manager(backend="nccl") as manager:
        model, optimizer = wrap(manager, net)
        sampler = es.DistributedSampler(
            manager, inputs, batch_size=8, global_batch_size=32, exact=True
        )
        for batches in sampler.steps(DataLoader(inputs, batch_sampler=sampler)):
            optimizer.zero_grad()
            for x in batches:
                seeds.append(torch.cuda.initial_seed())
                model(x.cuda()).square().mean().backward()
            assert torch.equal(torch.cuda.get_rng_state(), own_state)
            optimizer.step()
    assert seeds == [zlib.crc32(f"train 0 {position}".encode()) for position in range(0, 64, 8)]
    assert sampler.state_dict()["hardware"] == torch.cuda.get_device_name()
