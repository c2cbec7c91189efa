"""A collective on torch's default group stays within its replica group, and the log says so once."""

import functools
import io
import logging

import pytest
import torch
import torch.distributed as dist

import everstep as es
from tests.support.kit.groups import Processes, run_groups


def library_gathers(value, **group):
    rows = [torch.zeros(1) for _ in range(dist.get_world_size(**group))]
    dist.all_gather(rows, torch.tensor([float(value)]), **group)
    assert rows[dist.get_rank(**group)] == value
    return torch.cat(rows).tolist()


def listen():
    logged = io.StringIO()
    handler = logging.StreamHandler(logged)
    # On a slow machine a group also logs that it waits for the other.
    handler.addFilter(lambda record: "default group" in record.getMessage())
    logging.getLogger("everstep").addHandler(handler)
    return logged


def gathers_in_each_way(manager, group):
    logged = listen()
    manager.start_step()
    # torch's own wrappers are meant to stay within the group.
    torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    advised = library_gathers(group, group=manager.process_group)
    assert logged.getvalue() == ""
    as_ever = [library_gathers(group) for _ in range(2)]
    manager.process_group.make_default()
    unchanged_code = library_gathers(group)
    assert manager.should_commit()
    if group == 0:
        dist.destroy_process_group()
    else:
        manager.shutdown()
        assert dist.get_world_size() == 1
    return advised, unchanged_code, as_ever, logged.getvalue()


def test_the_warning_names_the_call_and_both_of_its_remedies_reach_all_groups():
    found = run_groups(2, gathers_in_each_way, on=Processes(has_process_group=True))
    for group, (advised, unchanged_code, as_ever, _) in enumerate(found):
        assert advised == unchanged_code == [0, 1]
        assert as_ever == [[group]] * 2
    (line,) = "".join(logged for *_, logged in found).splitlines()
    assert f"{__file__}:17: dist.all_gather() on torch's default group" in line
    assert "dist.all_gather(..., group=manager.process_group)" in line
    assert "manager.process_group.make_default()" in line


def gathers_objects(manager, group):
    logged = listen()
    manager.start_step()
    dist.all_gather_object([None] * 2, group, manager.process_group)
    dist.gather_object(group, [None] * 2 if dist.get_rank() == 0 else None)
    return logged.getvalue()


@pytest.mark.soak
def test_a_collective_for_objects_is_named_too():
    found = run_groups(2, gathers_objects, on=Processes(ranks=2, has_process_group=True))
    (line,) = "".join(found).splitlines()
    assert line.count(__file__) == 1
    assert "dist.gather_object() on torch's default group" in line


def sums_in_each_way(manager, group):
    logged = listen()
    manager.start_step()
    with pytest.raises(es.ConfigError, match="each process as its own replica group"):
        manager.process_group.make_default()
    meant = torch.ones(1)
    dist.all_reduce(meant, group=dist.group.WORLD)
    dist.gather(meant, [torch.ones(1), torch.ones(1)] * (dist.get_rank() == 0), 0, dist.group.WORLD)
    assert logged.getvalue() == ""
    total = torch.ones(1)
    dist.all_reduce(total)
    dist.all_reduce(total, group=manager.process_group)
    assert manager.should_commit()
    return meant.item(), total.item(), logged.getvalue()


@pytest.mark.soak
def test_a_group_of_several_ranks_may_name_the_default_group_on_purpose():
    found = run_groups(2, sums_in_each_way, on=Processes(ranks=2, has_process_group=True))
    assert [sums for *sums, _ in found] == [[2, 4]] * 4
    (line,) = "".join(logged for *_, logged in found).splitlines()
    assert "reaches only the 2 ranks of this replica group" in line


def gathers_on_a_default_group_of_all(store_path, manager, group):
    logged = listen()
    dist.init_process_group("gloo", f"file://{store_path}", rank=group, world_size=2)
    manager.start_step()
    library_gathers(group, group=dist.group.WORLD)
    assert logged.getvalue() == ""
    assert library_gathers(group) == [0, 1]
    assert manager.should_commit()
    return logged.getvalue()


@pytest.mark.soak
def test_a_default_group_that_spans_the_groups_is_said_to_fail_with_one_of_them(tmp_path):
    script = functools.partial(gathers_on_a_default_group_of_all, tmp_path / "store")
    (line,) = "".join(run_groups(2, script, on=Processes())).splitlines()
    assert "spans several replica groups, so it fails or hangs once one of them is lost" in line


def test_a_job_of_one_group_is_not_warned(caplog):
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        assert run_groups(1, lambda _, group: library_gathers(group)) == [[0]]
        with es.Manager():
            library_gathers(0)
    finally:
        dist.destroy_process_group()
    assert "default group" not in caplog.text
