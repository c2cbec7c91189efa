"""The agent gives the files of dead workers to new ones, but never one that anybody still uses."""

import contextlib
import os
import re
import threading
from pathlib import Path

import pytest

from everstep.core.memory.history import Holdings
from everstep.core.memory.messages import (
    AbortCheckpoint,
    Drop,
    GetHoldings,
    GetWriterState,
    TrackProgress,
    UseDirectory,
    WriterState,
)
from everstep.core.memory.parts import CheckpointId
from everstep.launcher.workers.memory_files import MemoryFiles
from everstep.monitor.progress_file import ProgressFile
from everstep.net.memory_file import CHECKPOINT_FILE
from tests.memory import jobs
from tests.memory.agents import SIZE, Agent
from tests.support.waiting import wait_until

DEADLINE_S = 30.0


@pytest.fixture
def agent():
    with contextlib.closing(Agent()) as agent:
        yield agent


def inode(buffer):
    return os.fstat(buffer.descriptor).st_ino


def closed(buffer):
    """Close the buffer as its worker's exit does, and return its inode."""
    with contextlib.closing(buffer):
        return inode(buffer)


def overwritten(agent, **options):
    """Fill a new worker's buffer, and return its inode. The buffer stays in use."""
    buffer = agent.buffer(**options)
    buffer.data[:] = b"\xff" * len(buffer.data)
    return inode(buffer)


def open_inodes():
    """List the checkpoints' files in this process, once for each descriptor."""
    inodes = []
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if CHECKPOINT_FILE in os.readlink(link):
                inodes.append(link.stat().st_ino)
    return inodes


@contextlib.contextmanager
def paused_before(function):
    """Pause the threads that the block starts at this call, as a debugger does. Yield an event."""
    is_paused, may_continue = threading.Event(), threading.Event()

    def pause(_frame, event, called):
        if event == "c_call" and called is function:
            is_paused.set()
            may_continue.wait(DEADLINE_S)

    threading.setprofile(pause)
    try:
        yield is_paused
    finally:
        threading.setprofile(None)
        may_continue.set()


def test_a_file_is_not_reused_while_it_has_a_resumable_checkpoint(agent):
    buffer, part = agent.save(7)
    file = closed(buffer)
    agent.restart()

    assert overwritten(agent) != file
    with agent.client.open(part) as held:
        assert held.map() == bytes([7]) * SIZE
    closed(agent.save(8)[0])
    assert overwritten(agent) == file


def test_a_file_is_not_reused_before_its_worker_is_reaped(agent):
    file = closed(agent.buffer())
    successor = closed(agent.buffer())
    assert successor != file
    wait_until(lambda: file not in open_inodes(), DEADLINE_S)

    agent.restart()
    assert overwritten(agent) == successor


def test_a_file_is_not_reused_while_a_child_of_its_worker_maps_it(agent):
    buffer = agent.buffer()
    has_begun, begin = os.pipe()
    may_end, end = os.pipe()
    if (child := os.fork()) == 0:
        # Only the mapping is left.
        for descriptor in (buffer.descriptor, end, begin):
            os.close(descriptor)
        os.read(may_end, 1)
        os._exit(0)
    try:
        os.close(begin)
        os.read(has_begun, 1)
        file = closed(buffer)
        agent.restart()
        assert overwritten(agent) != file
    finally:
        for descriptor in (end, may_end, has_begun):
            os.close(descriptor)
        os.waitpid(child, 0)
    assert overwritten(agent) == file


@pytest.mark.parametrize("is_canceled", [False, True])
def test_a_file_is_not_reused_while_a_write_reads_it(agent, tmp_path, is_canceled):
    agent.client.tell(UseDirectory(path=str(tmp_path), job="job", every_s=1e6, holds_claim=False))
    agent.begin()
    with paused_before(os.pread) as is_reading:
        buffer, part = agent.save(7, is_written=True)
        assert is_reading.wait(DEADLINE_S)
        file = closed(buffer)
        closed(agent.save(8)[0])
        if is_canceled:
            agent.client.tell(AbortCheckpoint(part.checkpoint))
            assert not agent.client.ask(GetWriterState(), WriterState).writing
        agent.restart()
        assert overwritten(agent) != file

    if not is_canceled:
        sevens = bytes([7]) * SIZE
        wait_until(
            lambda: any(sevens in it.read_bytes() for it in tmp_path.glob("*/*.bin")), DEADLINE_S
        )
        # The checkpoint has no slices, for which the write would wait.
        agent.client.tell(AbortCheckpoint(part.checkpoint))
    wait_until(lambda: agent.client.ask(GetHoldings(), Holdings).unused_bytes, DEADLINE_S)
    assert overwritten(agent) == file


def test_a_rank_gets_its_own_file_of_the_nearest_size_whatever_it_needs_now(agent):
    buffers = [agent.buffer(1), agent.buffer(SIZE), agent.buffer(SIZE, local_rank=1)]
    small, large, of_other_rank = map(closed, buffers)
    agent.restart()

    assert overwritten(agent, size=SIZE - 100) == large
    assert overwritten(agent, size=4 * SIZE) == small
    assert overwritten(agent) not in (small, large, of_other_rank)
    assert overwritten(agent, size=1, local_rank=1) == of_other_rank


def test_the_file_of_a_fetched_part_serves_for_a_save_of_the_same_worker(agent):
    file = closed(agent.buffer(is_for_saves=False))
    assert overwritten(agent) == file


def test_a_file_that_no_rank_has_taken_is_freed_without_holding_up_requests(agent):
    file = closed(agent.buffer(local_rank=1))
    agent.restart()
    with paused_before(os.close) as is_freeing:
        closed(agent.save(1)[0])
        assert is_freeing.wait(DEADLINE_S)
        # The check for enough memory counts what is being freed.
        assert agent.client.ask(GetHoldings(), Holdings).unused_bytes >= SIZE
        assert file in open_inodes()
    wait_until(lambda: file not in open_inodes(), DEADLINE_S)


@pytest.mark.parametrize("is_after_loop", [False, True])
def test_unused_files_are_freed_once_no_save_is_coming(agent, is_after_loop):
    file = closed(agent.buffer())
    agent.restart()
    agent.begin()
    agent.server.poll()
    assert agent.client.ask(GetHoldings(), Holdings).unused_bytes >= SIZE

    if is_after_loop:
        with contextlib.closing(ProgressFile()) as progress:
            progress.open(step=0, began_at=0.0)
            progress.update(is_after_loop=True)
            agent.client.tell(TrackProgress(0), progress.descriptor)
    else:
        agent.client.tell(Drop(CheckpointId(agent.generation + 1), "the state cannot be read"))
    agent.server.poll()
    wait_until(lambda: file not in open_inodes(), DEADLINE_S)


@pytest.mark.parametrize("has_run_out", [False, True])
def test_only_unused_files_are_freed_and_only_when_memory_is_short(has_run_out):
    with contextlib.closing(MemoryFiles()) as files:
        used, unused = (files.take(0, SIZE, is_for_saves=True) for _ in range(2))
        inodes = [os.fstat(it).st_ino for it in (used, unused)]
        os.write(unused, bytes(SIZE))
        os.close(unused)
        files.note_workers_reaped()
        files.free_if_short(free_bytes=2 * SIZE)
        again = files.take(0, SIZE, is_for_saves=False)
        assert os.fstat(again).st_ino == inodes[1]
        os.close(again)

        if has_run_out:
            files.note_out_of_memory()
        files.free_if_short(free_bytes=2 * SIZE if has_run_out else SIZE // 2)
        wait_until(lambda: inodes[1] not in open_inodes(), DEADLINE_S)
        assert open_inodes().count(inodes[0]) == 2
        os.close(used)


@pytest.mark.soak(release=True)
def test_restarts_keep_the_same_files_and_resume_from_intact_ones(job):
    source = """
        t = Tiny(width=1 << 20)
        t.model.register_buffer("shard", torch.zeros(1 << 20))
        for step in t.memory.steps(18):
            wait_for_save(t.memory)
            assert t.model.shard.eq(step * (RANK + 1)).all()
            if step in (5, 11, 17):
                dist.barrier()
                if RANK == 0:
                    t.halt(f"halt{step}")
                    if step < 17 and once(f"death{step}"):
                        die()
            t.model.shard += RANK + 1
            t.train()
        t.finish()
    """
    run = job(source, options="--nproc-per-node 2 --max-restarts 3")
    files = []
    for step in (5, 11, 17):
        run.until_halted(f"halt{step}")
        files.append({it.stat().st_ino for it in jobs.checkpoint_files(run.agent)})
        (run.folder / f"halt{step}").unlink()
    # Each rank has two sets, each with its own part and its slice.
    assert len(files[0]) == 8
    assert files[0] == files[1] == files[2]

    assert run.wait().said("weight") == ["18.0"]
    assert re.findall(r"in-memory checkpoint of step (\d+)", run.log) == ["4", "10"]
