"""A script may give its timeout to torch before it makes its trainer."""

import datetime

import torch.distributed as dist

from everstep.torch_private.group_timeout import default_group_timeout_s


def test_the_timeout_of_the_default_group_is_found():
    assert default_group_timeout_s() == 0
    timeout = datetime.timedelta(hours=2)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1, timeout=timeout)
    try:
        assert default_group_timeout_s() == 7200
    finally:
        dist.destroy_process_group()
