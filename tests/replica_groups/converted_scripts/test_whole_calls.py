"""A rank dies between two collectives of one call, and no other rank gets a mixture."""

import os
import re
import signal
import sys

import pytest
import torch
import torch.distributed as dist

import everstep as es
from tests.support.kit.agents import ROOT
from tests.support.kit.groups import Processes, run_groups
from tests.support.kit.loop import make_step, wrap

soak = pytest.mark.soak
SIZE = 3
CONVERTED = Processes(has_manager=False)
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


def by_the_manual(rank, _):
    manual = (ROOT / "docs/reference/converted-scripts.md").read_text()
    names = {"torch": torch, "dist": dist}
    exec(re.search(r"```python\n(def gather_rows.*?)```", manual, re.DOTALL)[1], names)
    parts = names["gather_rows"](torch.tensor(value_of(rank)).unsqueeze(1))
    return [part.squeeze(1).tolist() for part in parts]


GATHERED = [value_of(0), value_of(1), value_of(0)]


def converted(_, group, call, place, marker, number):
    manager = es.init_process_group("gloo", min_replicas=1)
    second = dist.new_group()
    model, optimizer = wrap(manager, torch.nn.Linear(2, 1))

    def call_and_die():
        if manager.rank == manager.world_size - 1:
            dies_once(marker, number)
        return call(manager.rank, second if place == "second group" else None)

    if group == 2 and marker.exists():
        manager.shutdown()
        return None
    for _ in manager.steps(1):
        make_step(model, optimizer, torch.ones(2))
        if place != "after":
            result = call_and_die()
    if place == "after":
        result = call_and_die()
    dist.destroy_process_group()
    return result


@pytest.mark.parametrize(
    ("call", "place", "number", "expected"),
    [
        (all_gather, "within", 2, [GATHERED] * 2),
        (by_the_manual, "within", 2, [GATHERED] * 2),
        pytest.param(all_gather, "second group", 2, [GATHERED] * 2, marks=soak),
        pytest.param(all_gather, "after", 2, [GATHERED] * 2, marks=soak),
        pytest.param(gather, "within", 2, [GATHERED, None], marks=soak),
        pytest.param(broadcast, "within", 1, [[value_of(0)]] * 2, marks=soak),
        pytest.param(broadcast, "second group", 2, [[value_of(0)]] * 2, marks=soak),
        pytest.param(scatter, "within", 2, [["unchanged"]] * 2, marks=soak),
        pytest.param(scatter, "after", 3, [["unchanged"]] * 2, marks=soak),
    ],
)
def test_a_death_within_a_call_gives_what_an_absence_gives(tmp_path, call, place, number, expected):
    results = run_groups(SIZE, converted, call, place, tmp_path / "died", number, on=CONVERTED)
    assert results[:2] == expected


@soak
def test_a_group_of_several_ranks_dies_within_a_gather_of_objects(tmp_path):
    on = Processes(ranks=2, has_manager=False)
    results = run_groups(SIZE, converted, all_gather, "within", tmp_path / "died", 2, on=on)
    assert results[:4] == [[*map(value_of, range(4)), value_of(0), value_of(0)]] * 4


def before_the_loop(_, group, call, marker):
    manager = es.init_process_group("gloo")
    # The victim rejoins with a longer value than the one whose size it has sent.
    has_rejoined = group == 2 and not dies_once(marker)
    gathered = [None] * SIZE
    objects = ["long" * 20 if has_rejoined else "short"]
    if call is all_gather:
        dist.all_gather_object(gathered, objects[0])
    else:
        dist.broadcast_object_list(objects, src=2)
    manager.shutdown()
    return gathered[2] or objects[0]


@soak
@pytest.mark.parametrize("call", [all_gather, broadcast])
def test_a_rank_that_dies_within_a_call_before_the_loop_makes_it_anew(tmp_path, call):
    results = run_groups(SIZE, before_the_loop, call, tmp_path / "died", on=CONVERTED)
    assert results == ["long" * 20] * SIZE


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
