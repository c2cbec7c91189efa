"""No timeout runs out during work that grows with the state, yet a silent peer is noticed."""

import contextlib
import socket
import threading
import time

import pytest

import everstep as es
from everstep.memory.nodes import transfer
from everstep.memory.nodes.buffers import Buffer, new_file
from everstep.memory.saving.patience import SLOWEST_BYTES_PER_S, Patience
from tests.core.restarts.restart_stage import RestartStage
from tests.memory.agents import SIZE, Agent
from tests.memory.tiny_jobs import folders

TIMEOUT_S = 1


@pytest.fixture
def nodes():
    with contextlib.closing(Agent()) as survivor, contextlib.closing(Agent()) as spare:
        buffer, part = survivor.save(7)
        buffer.close()
        yield survivor, spare, part


def fetch(spare, part, connect, get_file=new_file):
    with contextlib.closing(Buffer(get_file)) as buffer:
        transfer.receive_part(connect, spare.client, part, buffer, (), 1, TIMEOUT_S)


def test_a_spare_receives_a_part_however_long_it_allocates(nodes):
    survivor, spare, part = nodes

    def connect():
        near, far = socket.socketpair()
        threading.Thread(target=transfer.send_part, args=(far, survivor.client, TIMEOUT_S)).start()
        return near

    def get_file_slowly(size):
        time.sleep(1.5 * TIMEOUT_S)
        return new_file(size)

    fetch(spare, part, connect, get_file_slowly)
    with spare.client.open(part) as file:
        assert file.map() == bytes([7]) * SIZE


def test_either_side_of_a_transfer_notices_that_the_other_is_silent(nodes):
    survivor, spare, part = nodes
    near, far = socket.socketpair()
    with far, pytest.raises(BlockingIOError):
        fetch(spare, part, lambda: near)

    near, far = socket.socketpair()
    with near:
        transfer.send_part(far, survivor.client, TIMEOUT_S)
        assert near.recv(1) == b""


def test_the_final_checkpoint_waits_for_an_allocation_that_outlasts_its_timeout(job, tmp_path):
    source = """
        from everstep.memory.saving import patience, saver
        saver.LAST_SAVE_TIMEOUT_S = 1.0
        patience.SLOWEST_BYTES_PER_S = 100

        def allocate_slowly(event, _):
            if event == "os.truncate" and once("allocation"):
                time.sleep(3)

        t = Tiny(directory="stored", every_steps=100)
        for step in t.memory.steps(3):
            if step == 0:
                sys.addaudithook(allocate_slowly)
            t.train_at_once()
            if step == 1:
                until(Path("once-allocation-0").exists)
    """
    run = job(source).wait()

    assert "not there" not in run.log
    assert folders(tmp_path / "stored") == ["step-3-final"]


@pytest.mark.parametrize(
    "after_loop", ["pass", pytest.param("dist.barrier()", marks=pytest.mark.soak)]
)
def test_the_final_weights_are_stored_if_one_rank_ends_its_loop_long_after_the_others(
    job, tmp_path, after_loop
):
    source = f"""
        from everstep.memory.saving import saver
        saver.LAST_SAVE_TIMEOUT_S = 5.0
        t = Tiny(directory="stored")
        for step in t.memory.steps(5):
            t.train()
            if (step, RANK) == (4, 0):
                until(Path("has-left").exists)
        Path("has-left").touch()
        t.model.weight.data.fill_(-1)
        {after_loop}
    """
    job(source, options="--nproc-per-node 2").wait()

    assert folders(tmp_path / "stored") == ["step-5-final"]
    for rank in range(2):
        state = es.MemoryCheckpointer.read(tmp_path / "stored", rank=rank)
        assert state["model"]["weight"].unique().tolist() == [5.0]


@pytest.mark.soak
def test_a_job_does_not_exit_with_0_if_an_early_rank_takes_the_final_weights_with_it(job):
    source = """
        from everstep.memory.saving import saver
        saver.LAST_SAVE_TIMEOUT_S = 5.0
        t = Tiny(directory="stored")
        for step in t.memory.steps(5):
            t.train()
            if (step, RANK) == (4, 0):
                until(lambda: not t.memory._session.saver.is_running)
        RANK and os._exit(0)
    """
    run = job(source, options="--nproc-per-node 2").wait(90)

    assert "the final weights of step 5 are not saved" in run.log


def test_a_killed_worker_is_waited_for_while_it_uses_cpu_time_but_not_for_ever():
    def ended_at(busy_s):
        stage = RestartStage()
        for command in ("node any-failed workers=2 max=3", "joined -", "ends - 0 1", "wait 30"):
            stage.run(command)
        for second in range(1, 1000):
            if second <= busy_s:
                stage.run("exiting -")
            if "ended with 1" in stage.run("wait 1"):
                return second
        return None

    assert [ended_at(busy_s) for busy_s in (0, 100, 1000)] == [30, 129, 600]


def test_a_timeout_pauses_no_longer_than_the_state_can_explain():
    now = [0.0]
    patience = Patience(lambda: now[0])
    patience.node_bytes = 1000 * SLOWEST_BYTES_PER_S

    def waited_s():
        began_at = now[0]
        for seconds in patience.waits(300):
            now[0] += seconds
        return now[0] - began_at

    assert waited_s() == 300
    with patience.paused():
        assert waited_s() == 1300
    assert waited_s() == 300
