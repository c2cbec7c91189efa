"""A storage that fails, is full, or hangs, and a process that is killed: nothing saved is lost."""

import errno
import itertools
import shutil
import threading
from pathlib import Path

import pytest
import torch

import everstep as es
from tests.replica_groups.checkpoints.training import (
    Drifting,
    contents,
    flip_in,
    same,
    saved,
    wait_for_saves,
)
from tests.support.kit.groups import run_groups

STALE = OSError(errno.ESTALE, "Stale file handle")


def failing(error, first, times):
    """Return a hook that raises `error` in `times` calls, from call number `first` on."""
    numbers = itertools.count()

    def hook(call, path):
        if first <= next(numbers) < first + times:
            hook.has_struck = True
            raise error

    hook.has_struck = False
    return hook


# ---- errors


@pytest.mark.parametrize(
    ("error", "times"),
    [
        (STALE, 3),
        (STALE, 1000),
        pytest.param(FileNotFoundError(), 1, marks=pytest.mark.soak),
        pytest.param(PermissionError(), 8, marks=pytest.mark.soak),
        pytest.param(RuntimeError("of some client"), 9, marks=pytest.mark.soak),
    ],
)
def test_whichever_call_fails_at_the_start_the_job_has_its_weights_or_does_not_begin(
    tmp_path, faulty, error, times
):
    net = Drifting(tmp_path).run(2)
    before = contents(tmp_path / "step-2")
    failures = []
    for first in itertools.count():
        faulty.before = failing(error, first, times)
        training = Drifting(faulty.url(tmp_path))
        try:
            found = training.run(0)
        except es.ConfigError as failure:
            failures.append(str(failure))
        else:
            assert training.began_at == 2
            assert same(found, net)
        assert contents(tmp_path / "step-2") == before
        if not faulty.before.has_struck:
            break
    assert first > 10
    assert bool(failures) == (times >= 8), "a few errors are tried again"
    assert all(str(error) in failure for failure in failures)


def test_a_checkpoint_that_is_gone_when_the_job_begins_is_an_error(tmp_path):
    Drifting(tmp_path).run(2)

    def script(manager, group):
        manager.register("model", torch.nn.Linear(4, 1))
        es.Checkpointer(manager, tmp_path if group else tmp_path / "elsewhere")
        manager.start_step()

    with pytest.raises(es.EverstepError, match="must resume at step 2"):
        run_groups(2, script, init_sync=False)


@pytest.mark.parametrize("times", [1, 3, 1000])
def test_look_ups_that_fail_while_old_checkpoints_are_deleted_cost_no_newer_one(
    tmp_path, faulty, times
):
    for steps in (1, 2):
        Drifting(tmp_path).run(steps)
    fail = failing(STALE, 0, times)

    def fail_look_ups(call, path):
        if call in ("ls", "info") and (tmp_path / "step-3" / ".metadata").exists():
            fail(call, path)

    faulty.before = fail_look_ups
    Drifting(faulty.url(tmp_path), keep=2).run(3)
    assert fail.has_struck
    assert saved(tmp_path) == ([2, 3] if times < 8 else [1, 2, 3])


@pytest.mark.soak
@pytest.mark.parametrize(
    ("error", "times", "when"),
    [
        (STALE, 8, "before"),
        (STALE, 8, "after"),
        (STALE, 3, "after"),
        (STALE, 1000, "before"),
        (FileNotFoundError(), 3, "before"),
        (OSError(errno.ENOSPC, "No space"), 1, "before"),
    ],
)
def test_whichever_call_fails_in_a_save_the_newest_two_checkpoints_stay(
    tmp_path, faulty, caplog, error, times, when
):
    for steps in (1, 2):
        Drifting(tmp_path / "before").run(steps)
    for first in itertools.count():
        folder = shutil.copytree(tmp_path / "before", tmp_path / str(first))
        hook = failing(error, first, times)
        caplog.clear()
        Drifting(faulty.url(folder), keep=2).run(
            3, after_step=lambda _, hook=hook: setattr(faulty, when, hook)
        )
        faulty.reset()
        complete = {step for step in saved(folder) if (folder / f"step-{step}/.metadata").exists()}
        has_failed = "the checkpoint of step 3 was not written" in caplog.text
        assert complete >= ({1, 2} if has_failed else {2, 3})
        assert not has_failed or times >= 8 or isinstance(error, FileNotFoundError)
        if not hook.has_struck:
            break
    assert first > 20


@pytest.mark.parametrize(("when", "file"), [("before", "__0_0.distcp"), ("after", ".metadata.tmp")])
def test_a_periodic_save_of_the_last_step_that_has_failed_is_made_again_at_the_end(
    tmp_path, faulty, caplog, when, file
):
    def begin_outage(call, path):
        if call in ("write", "mv") and path.endswith(file):
            faulty.before = failing(STALE, 0, 1000)
            raise STALE

    net = torch.nn.Linear(4, 1)
    with es.Manager() as manager:
        manager.register("model", net)
        checkpointer = es.Checkpointer(manager, faulty.url(tmp_path), every_steps=1, retry_s=0)
        manager.start_step()
        assert manager.should_commit()
        setattr(faulty, when, begin_outage)
        manager.start_step()
        wait_for_saves()
        assert "the checkpoint of step 1 was not written" in caplog.text
        faulty.reset()
    assert checkpointer.failure is None
    assert same(Drifting(tmp_path).run(0), net)


def test_a_storage_that_has_no_empty_folders_will_do(tmp_path, faulty):
    def hide_empty_folders(call, path):
        if call == "ls" and not contents(Path(path)):
            raise FileNotFoundError(path)

    faulty.before = hide_empty_folders
    for steps in (1, 2):
        net = Drifting(faulty.url(tmp_path / "run"), keep=1).run(steps)
    assert same(Drifting(faulty.url(tmp_path / "run")).run(0), net)
    assert not contents(tmp_path / "run" / "step-1")


def test_files_that_a_user_has_put_into_a_checkpoint_are_not_deleted_with_it(tmp_path):
    Drifting(tmp_path).run(1)
    (tmp_path / "step-1" / "accuracy.txt").write_text("0.9")
    Drifting(tmp_path, keep=1).run(2)
    assert contents(tmp_path / "step-1") == {"accuracy.txt": b"0.9"}


# ---- kills


def test_after_a_kill_at_any_call_of_a_save_the_job_resumes_from_the_last_whole_one(
    tmp_path, faulty, caplog
):
    """What a kill leaves is what the disk holds at that moment, so copies stand for kills."""
    folder = tmp_path / "job"
    nets = {1: Drifting(folder).run(1)}
    moments = {}

    def copy_disk(call, path):
        sizes = tuple((name, len(data)) for name, data in sorted(contents(folder).items()))
        names = tuple(name for name, _ in sizes)
        is_first_write = sum(names == seen for seen, _ in moments) < 2
        if is_first_write and (names, sizes) not in moments:
            moments[names, sizes] = shutil.copytree(folder, tmp_path / str(len(moments)))

    def watch(_):
        faulty.before = faulty.after = copy_disk

    nets[2] = Drifting(faulty.url(folder), keep=1).run(2, after_step=watch)
    assert len(moments) > 12
    for left in moments.values():
        last_whole = 2 if (left / "step-2" / ".metadata").exists() else 1
        assert same(Drifting(left).run(0), nets[last_whole])
        Drifting(left, keep=1).run(3)
        assert saved(left) == [3], "what was left half written is deleted"
    assert "damaged" not in caplog.text


# ---- a full disk


def fill_disk_at(faulty, folder, checkpoints):
    """From now on the folder holds so many times the size of its largest checkpoint."""
    largest = max(sum(map(len, contents(path).values())) for path in folder.glob("step-*"))

    def refuse(call, path):
        if call == "write" and sum(map(len, contents(folder).values())) > checkpoints * largest:
            raise OSError(errno.ENOSPC, "No space left on device")

    faulty.after = refuse


def test_a_full_disk_makes_room_by_deleting_the_oldest(tmp_path, faulty, caplog):
    for steps in (1, 2, 3):
        Drifting(tmp_path).run(steps)
    fill_disk_at(faulty, tmp_path, 3.2)
    Drifting(faulty.url(tmp_path), keep=100).run(4)
    assert saved(tmp_path) == [2, 3, 4]
    assert f"the storage is full: {faulty.url(tmp_path)}/step-1 is deleted" in caplog.text


@pytest.mark.parametrize("is_newest_damaged", [False, True])
def test_a_full_disk_never_takes_the_newest_whole_one_nor_another_jobs(
    tmp_path, faulty, caplog, is_newest_damaged
):
    folder = tmp_path / "job"
    for steps in (2, 3, 4):
        Drifting(folder).run(steps)
    Drifting(tmp_path / "other").run(1)
    shutil.copytree(tmp_path / "other" / "step-1", folder / "step-1")

    def after_step(_):
        fill_disk_at(faulty, folder, 1.5)
        if is_newest_damaged:
            flip_in(folder / "step-4", "model.weight")

    Drifting(faulty.url(folder)).run(5, after_step=after_step)
    assert saved(folder) == ([1, 3, 4] if is_newest_damaged else [1, 4])
    assert "the checkpoint of step 5 was not written" in caplog.text
    assert "No space left on device" in caplog.text


def test_a_job_resumes_from_a_disk_that_has_no_room_for_a_single_file(tmp_path, faulty):
    net = Drifting(tmp_path).run(1)

    def refuse(call, path):
        if call == "open":
            raise OSError(errno.EDQUOT, "Disk quota exceeded")

    faulty.before = refuse
    assert same(Drifting(faulty.url(tmp_path)).run(1), net)


# ---- a storage that hangs


@pytest.fixture
def hang_in(faulty):
    """Make the writes into a step's data file wait, until the returned function is called."""
    is_released = threading.Event()
    threads = set()

    def release():
        is_released.set()
        for thread in threads:
            thread.join()

    def hang_in(step):
        def hang(call, path):
            if call == "write" and path.endswith(f"step-{step}/__0_0.distcp"):
                threads.add(threading.current_thread())
                is_released.wait()

        faulty.before = hang
        return release

    yield hang_in
    release()


@pytest.mark.soak
def test_a_save_that_hangs_is_said_to_be_late_and_abandoned_and_later_ones_are_written(
    tmp_path, faulty, hang_in, caplog
):
    release = hang_in(1)
    training = Drifting(faulty.url(tmp_path), every_steps=1, timeout_s=2.0)
    net = training.run(4, after_step=wait_for_saves)
    assert "the checkpoint of step 1 is still not finished" in caplog.text
    assert "the checkpoint of step 1 was not written (it timed out after 2 s" in caplog.text
    release()
    assert saved(tmp_path) == [3, 4], "one that was abandoned is never completed"
    assert same(Drifting(tmp_path).run(0), net)


def test_a_last_save_that_hangs_lets_the_script_end_and_says_so(tmp_path, faulty, hang_in, caplog):
    hang_in(2)
    Drifting(faulty.url(tmp_path), timeout_s=0.2).run(2)
    assert "the job ends without it" in caplog.text


@pytest.mark.parametrize("bad", [{"timeout_s": 0}, {"timeout_s": "1"}, {"retry_s": -1}])
def test_a_time_that_is_none_is_refused(tmp_path, bad):
    with pytest.raises(es.ConfigError, match=f"{next(iter(bad))}=.* must be more than 0"):
        es.Checkpointer(es.Manager(), tmp_path, **bad)
