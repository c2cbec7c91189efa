"""`manager.save()` leaves a complete and current file, whichever group dies or fails."""

import errno
import os
import signal
import threading
import time

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import distribute_tensor

import everstep as es
from everstep.replica_groups.engine.evaluation.evaluation_peers import POLL_INTERVAL_S
from tests.support.kit.groups import DEADLINE_S, Crash, Processes, run_groups
from tests.support.kit.loop import make_step, wrap

SOAK = pytest.mark.soak


class Saved:
    """Is saved as the result of a function, which is called during the write."""

    def __init__(self, function):
        self._function = function

    def __reduce__(self):
        return int, (self._function(),)


def read(file):
    return torch.load(file, weights_only=False)


def train(manager, count, after_step=lambda _: None):
    model, optimizer = wrap(manager, torch.nn.Linear(1, 1))
    for step in manager.steps(count):
        if make_step(model, optimizer, torch.ones(2, 1)):
            after_step(step)


def test_one_group_writes_and_all_find_the_file_on_return(tmp_path):
    def script(manager, group):
        def slowly():
            writers.append(group)
            time.sleep(4 * POLL_INTERVAL_S)
            return len(writers)

        def after_step(_):
            manager.save(Saved(slowly), tmp_path / "best.pt")
            seen.append(read(tmp_path / "best.pt"))

        seen = []
        train(manager, 3, after_step)
        all_are_done.wait()
        return seen

    writers = []
    all_are_done = threading.Barrier(3, timeout=DEADLINE_S)
    assert run_groups(3, script) == [[1, 2, 3]] * 3
    assert writers == [0, 0, 0]


def two_writers_die(manager, group, folder):
    def die_unless_last():
        if group < 2:
            (folder / f"died-{group}").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return group

    if (folder / f"died-{group}").exists():
        raise es.GroupDrained
    train(manager, 2)
    manager.save(Saved(die_unless_last), folder / "saves/best.pt")
    return read(folder / "saves/best.pt")


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=SOAK)])
def test_a_survivor_writes_if_one_writer_after_another_dies(tmp_path, ranks):
    (tmp_path / "saves").mkdir()
    on = Processes(ranks=ranks, has_process_group=ranks > 1)
    assert run_groups(3, two_writers_die, tmp_path, on=on) == [2] * ranks
    assert [it.name for it in (tmp_path / "saves").iterdir()] == ["best.pt"]


@pytest.mark.parametrize(("failing", "expected"), [({0}, [1] * 3), ({0, 1, 2}, ["old"] * 3)])
def test_the_next_group_tries_after_a_failure_and_all_raise_if_that_fails_too(
    tmp_path, failing, expected
):
    def script(manager, group):
        def fail():
            if group in failing:
                raise OSError(errno.ENOSPC, "No space left on device")
            return group

        train(manager, 2)
        try:
            manager.save(Saved(fail), tmp_path / "best.pt")
        except OSError as error:
            errors.append(str(error))
        all_are_done.wait()
        return read(tmp_path / "best.pt")

    errors = []
    all_are_done = threading.Barrier(3, timeout=DEADLINE_S)
    torch.save("old", tmp_path / "best.pt")
    assert run_groups(3, script) == expected
    assert sum("No space left" in it for it in errors) == expected.count("old")
    assert [it.name for it in tmp_path.iterdir()] == ["best.pt"]


def test_a_group_that_rejoins_does_not_overwrite_the_file_in_its_setup(tmp_path):
    has_crashed = threading.Event()
    has_restarted = threading.Event()

    def script(manager, group):
        def after_step(step):
            if step == 0:
                manager.save("trained", tmp_path / "best.pt")
            if step == 1 and group == 0 and not has_crashed.is_set():
                has_crashed.set()
                raise Crash
            if step == 2:
                assert has_restarted.wait(DEADLINE_S)

        manager.save("untrained", tmp_path / "best.pt")
        if group == 0:
            contents.append(read(tmp_path / "best.pt"))
        if has_crashed.is_set():
            has_restarted.set()
        train(manager, 4, after_step)

    contents = []
    run_groups(2, script)
    assert contents == ["untrained", "trained"]


@SOAK
def test_a_call_on_the_main_rank_alone_writes_and_warns(tmp_path, caplog):
    def script(manager, _):
        def after_step(step):
            if step == 1 and manager.is_main:
                manager.save(7, tmp_path / "best.pt")

        train(manager, 4, after_step)

    run_groups(2, script)
    assert "Call it on every rank" in caplog.text
    assert read(tmp_path / "best.pt") == 7


def test_a_script_without_a_job_writes_through_a_link_also_after_its_end(tmp_path):
    (tmp_path / "link.pt").symlink_to("best [1].pt")
    with es.Manager() as manager:
        train(manager, 1, lambda _: manager.save(1, tmp_path / "link.pt"))
        assert read(tmp_path / "best [1].pt") == 1
    manager.save(2, tmp_path / "link.pt")
    assert read(tmp_path / "best [1].pt") == 2


def saves_shards(manager, _, folder):
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    weight = distribute_tensor(torch.arange(4.0), mesh, [torch.distributed.tensor.Shard(0)])
    train(manager, 1)
    with pytest.raises(es.ConfigError, match=r"Pass each tensor's full_tensor\(\)"):
        manager.save({"weight": weight}, folder / "best.pt")
    manager.save({"weight": weight.full_tensor()}, folder / "best.pt")
    return read(folder / "best.pt")["weight"].tolist()


@SOAK
def test_shards_are_refused_and_the_remedy_works(tmp_path):
    on = Processes(ranks=2, has_process_group=True)
    assert run_groups(1, saves_shards, tmp_path, on=on) == [[0, 1, 2, 3]] * 2
