"""A rank dies between two collectives of one call, and no other rank gets a mixture."""

import os
import signal
import sys

import pytest
import torch.distributed as dist

from tests.support.kit.groups import Processes, run_groups

soak = pytest.mark.soak
SIZE = 3
COLLECTIVES = {"all_reduce", "all_gather", "all_gather_single", "gather", "broadcast", "scatter"}


def die_before_collective(number):
    """Kill this process when it calls one of torch's collectives for the `number`-th time."""

    def count(frame, event, _):
        nonlocal number
        is_torchs = frame.f_globals is vars(dist.distributed_c10d)
        if event == "call" and is_torchs and frame.f_code.co_name in COLLECTIVES:
            number -= 1
            if number == 0:
                os.kill(os.getpid(), signal.SIGKILL)

    sys.setprofile(count)


def dies_once(marker, number=2):
    """Return whether this is the victim's first life."""
    if marker.exists():
        return False
    marker.touch()
    die_before_collective(number)
    return True


def value_of(rank):
    """A lower rank's value is longer, so it does not fit into a higher rank's size."""
    return [rank] * (50 - 10 * rank)


def all_gather(rank, group):
    gathered = [None] * dist.get_world_size(group)
    dist.all_gather_object(gathered, value_of(rank), group)
    return gathered


def gather(rank, group):
    gathered = [None] * dist.get_world_size(group) if rank == 0 else None
    dist.gather_object(value_of(rank), gathered, dst=0, group=group)
    return gathered


def broadcast(rank, group):
    objects = [value_of(rank)]
    dist.broadcast_object_list(objects, src=2, group=group)
    return objects


def scatter(rank, group):
    output = ["unchanged"]
    dist.scatter_object_list(output, [value_of(rank)] * SIZE, src=2, group=group)
    return output


GATHERED = [value_of(0), value_of(1), value_of(0)]


def native(manager, group, call, marker, number):
    if group == 2 and marker.exists():
        return None
    manager.start_step()
    if group == 2:
        dies_once(marker, number)
    assert manager.process_group.rank() == group
    return call(group, manager.process_group), bool(manager.should_commit())


@pytest.mark.parametrize(
    ("call", "number", "expected"),
    [
        (broadcast, 2, [([value_of(0)], False), ([value_of(1)], False)]),
        pytest.param(broadcast, 1, [([value_of(0)], False), ([value_of(1)], False)], marks=soak),
        pytest.param(all_gather, 2, [(GATHERED, True)] * 2, marks=soak),
        pytest.param(gather, 2, [(GATHERED, True), (None, True)], marks=soak),
        pytest.param(scatter, 2, [(["unchanged"], False)] * 2, marks=soak),
        pytest.param(scatter, 3, [(["unchanged"], False)] * 2, marks=soak),
    ],
)
def test_on_the_managers_group_a_gather_is_repeated_and_a_lost_source_aborts_the_step(
    tmp_path, call, number, expected
):
    on = Processes(has_process_group=True)
    assert run_groups(SIZE, native, call, tmp_path / "died", number, on=on)[:2] == expected
