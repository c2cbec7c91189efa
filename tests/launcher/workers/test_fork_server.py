"""A DataLoader's workers come from `multiprocessing`'s fork server, unless the script says otherwise."""

import signal
from pathlib import Path

import pytest

from tests.memory.tiny_jobs import DEADLINE_S, TinyJob
from tests.support import proc
from tests.support.waiting import wait_until

SOAK = pytest.mark.soak
STUCK = """
    import threading

    def reads_a_file(batch):
        if batch == [2]:
            print("stuck")
            threading.Event().wait()

    def start():
        global batches
        batches = iter(torch.utils.data.DataLoader(range(9), num_workers=1, collate_fn=reads_a_file))

    if __name__ == "__main__":
        # The server must outlive the thread that has started it.
        starter = threading.Thread(target=start)
        starter.start()
        starter.join()
        for _ in batches:
            es.heartbeat()
"""


@pytest.fixture
def job(spawn, tmp_path):
    return lambda source, options: TinyJob(
        spawn, tmp_path, source, options=f"--no-standby {options}"
    )


def test_a_killed_agent_takes_the_server_and_its_workers_with_it(job):
    agent = job(STUCK, "").agent
    agent.expect_line("stuck", DEADLINE_S)
    processes = proc.descendants(agent.pid)
    agent.kill(signal.SIGKILL)

    wait_until(lambda: not any(map(proc.is_same_alive, processes)), what="all have ended")
    agent.wait()


def test_a_rank_that_the_agent_kills_leaves_no_semaphores(job):
    source = """
        import multiprocessing

        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        lock = multiprocessing.Lock()
        print("made", lock._semlock.name)
        time.sleep(600)
    """
    run = job(source, "--shutdown-timeout 1")
    semaphore = Path("/dev/shm", "sem." + run.agent.expect_line("made").split("/")[1].strip())
    assert semaphore.exists()
    run.agent.kill(signal.SIGTERM)

    run.agent.wait(DEADLINE_S)
    wait_until(lambda: not semaphore.exists(), what="the semaphore is gone")


@SOAK
def test_the_report_of_a_hang_shows_where_the_worker_is_stuck(job):
    run = job(STUCK, "--max-restarts 0 --ft-rank-heartbeat-timeout 3").wait(1)

    assert "in reads_a_file" in run.log


MEMORY = """
    t = Tiny()
    for _ in t.memory.enumerate(torch.utils.data.DataLoader(range(3), num_workers=1)):
        t.train()
        say("trained", "once")
"""
DDP = f"""
    torch.distributed.init_process_group("gloo")
    print("made a group in", __name__){MEMORY}"""
GROUPS = """
    with es.Manager() as manager:
        model = es.DistributedDataParallel(manager, torch.nn.Linear(1, 1))
        optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters()))
        sampler = es.DistributedSampler(manager, range(3), batch_size=1)
        loader = torch.utils.data.DataLoader(range(3), batch_sampler=sampler, num_workers=1)
        for x in sampler.batches(loader):
            model(x.float()).sum().backward()
            optimizer.step()
            say("trained", "once")
"""
RESTARTABLE = """
    @es.restartable()
    def train():
        for _ in torch.utils.data.DataLoader(range(3), num_workers=1):
            say("trained", "once")
    train()
"""


@pytest.mark.parametrize(
    ("source", "options"),
    [
        pytest.param(MEMORY, "", id="memory", marks=SOAK),
        pytest.param(GROUPS, "--replica-groups 1", id="groups", marks=SOAK),
        pytest.param(RESTARTABLE, "", id="restartable", marks=SOAK),
    ],
)
def test_a_script_without_a_main_guard_is_told_to_add_one(job, source, options):
    refused = job(source, f"--max-restarts 0 {options}").wait(1)

    assert 'under `if __name__ == "__main__":`' in refused.log
    assert refused.said("trained") == []
    guarded = job(f'if __name__ == "__main__":{source}', options).wait()
    assert guarded.said("trained") == ["once"] * 3


@pytest.mark.soak(release=True)
def test_a_ddp_script_without_a_main_guard_is_refused_before_its_second_process_group(job):
    refused = job(DDP, "--max-restarts 0 --nproc-per-node 2").wait(1)

    assert 'under `if __name__ == "__main__":`' in refused.log
    assert refused.said("made a group in") == ["__main__"] * 2
