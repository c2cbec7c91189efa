"""Restartable functions under `everstep run`: a script of NVIDIA's form, nodes that die."""

import os
import signal
from pathlib import Path

import pytest

from tests.support.kit.agents import script, start_agent, stderr_of
from tests.support.open_lighthouse import OPEN_LIGHTHOUSE
from tests.support.ports import reserved_port
from tests.support.processes import Spawner

TWO_RANKS = ("--standalone", "--nproc-per-node", "2")
# As their examples: a store of the script's own, a checkpoint in an atomic block, and the argument that is injected.
NVIDIAS = """
import datetime, logging, os, sys
from typing import Optional
import torch
import {package} as inprocess
logging.basicConfig(level=logging.INFO)

@inprocess.Wrapper(
    store_kwargs={"port": int(os.getenv("MASTER_PORT", 29500)) + 2},
    health_check=inprocess.Compose(inprocess.health_check.CudaHealthCheck(), inprocess.health_check.FaultCounter(2)),
    rank_assignment=inprocess.Compose(
        inprocess.rank_assignment.ActivateAllRanks(), inprocess.rank_assignment.ShiftRanks()
    ),
    soft_timeout=datetime.timedelta(seconds=30),
)
def main(path, call_wrapper: Optional[inprocess.CallWrapper] = None):
    rank, world_size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    store = torch.distributed.TCPStore(
        host_name=os.environ["MASTER_ADDR"],
        port=int(sys.argv[2]),
        world_size=world_size,
        is_master=rank == 0,
        multi_tenant=True,
        wait_for_workers=True,
    )
    torch.distributed.init_process_group("gloo", store=store, rank=rank, world_size=world_size)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
    begin = torch.load(path)["iteration"] + 1 if os.path.exists(path) else 0
    for iteration in range(begin, 20):
        call_wrapper.ping()
        model(torch.ones(1, 4)).sum().backward()
        torch.distributed.barrier()
        if rank == 0:
            with call_wrapper.atomic():
                torch.save({"iteration": iteration}, path)
        torch.distributed.barrier()
        if iteration == 10 and rank == 1 and call_wrapper.iteration == 0:
            raise RuntimeError("example fault")
    print(f"rank {rank} began at {begin}, iteration {call_wrapper.iteration}", flush=True)

main(sys.argv[1])
"""
# As their optimal and advanced examples: model, optimizer and store are made once. A rank fails before it meets others.
NVIDIAS_OPTIMAL = """
import datetime, os, sys
from typing import Optional
import torch
import {package} as inprocess

def train(base_store, model, opt, path, call_wrapper: Optional[inprocess.CallWrapper] = None):
    rank, world_size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    if rank == 1 and call_wrapper.iteration == 1:
        raise RuntimeError("early fault")
    store = torch.distributed.PrefixStore(str(call_wrapper.iteration), base_store)
    torch.distributed.init_process_group(
        "gloo", store=store, rank=rank, world_size=world_size, timeout=datetime.timedelta(seconds=150)
    )
    model_ddp = torch.nn.parallel.DistributedDataParallel(model)
    begin = 0
    if os.path.exists(path):
        checkpoint = torch.load(path)
        model.load_state_dict(checkpoint["model"])
        opt.load_state_dict(checkpoint["opt"])
        begin = checkpoint["iteration"] + 1
    for iteration in range(begin, 20):
        model.zero_grad()
        model_ddp(torch.ones(1, 4)).square().mean().backward()
        opt.step()
        torch.distributed.barrier()
        if rank == 0:
            with call_wrapper.atomic():
                torch.save({"model": model.state_dict(), "opt": opt.state_dict(), "iteration": iteration}, path)
        torch.distributed.barrier()
        if iteration == 10 and rank == 1 and call_wrapper.iteration == 0:
            raise RuntimeError("example fault")
    print(f"rank {rank} began at {begin}, iteration {call_wrapper.iteration}", flush=True)

model = torch.nn.Linear(4, 4)
store = torch.distributed.TCPStore(
    host_name=os.environ["MASTER_ADDR"],
    port=int(sys.argv[2]),
    world_size=int(os.environ["WORLD_SIZE"]),
    is_master=int(os.environ["RANK"]) == 0,
    multi_tenant=True,
    wait_for_workers=True,
    use_libuv=True,
)
wrapped_train = inprocess.Wrapper(
    store_kwargs={"port": int(os.getenv("MASTER_PORT", 29500)) + 1},
    health_check=inprocess.health_check.CudaHealthCheck(),
    abort=inprocess.Compose(
        inprocess.abort.AbortTorchDistributed(), inprocess.nested_restarter.NestedRestarterHandlingStarting()
    ),
)(train)
wrapped_train(store, model, torch.optim.Adam(model.parameters(), lr=1e-5), sys.argv[1])
"""
SURVIVOR = """
import os, time
import torch
import torch.distributed as dist
import everstep as es

@es.restartable()
def train(attempt):
    dist.init_process_group("gloo")
    dist.all_reduce(torch.ones(1))
    print(f"pid {os.getpid()} rank {attempt.first_rank} of {attempt.world_size}", flush=True)
    if attempt.world_size == 3:
        dist.barrier() if attempt.rank == 2 else dist.recv(torch.ones(1), src=2)

train()
"""


@pytest.mark.soak
@pytest.mark.parametrize(
    ("theirs", "iteration"), [(NVIDIAS, 1), (NVIDIAS_OPTIMAL, 2)], ids=["basic", "optimal"]
)
def test_a_script_for_nvidias_wrapper_runs_with_its_import_changed(
    spawn: Spawner, tmp_path: Path, theirs: str, iteration: int
) -> None:
    source = theirs.replace("{package}", "everstep.integrations.inprocess")
    # Their stores listen beside MASTER_PORT, where another test may have a socket.
    with reserved_port() as port:
        arguments = (str(tmp_path / "checkpoint"), str(port))
        agent = start_agent(spawn, tmp_path, *TWO_RANKS, script(tmp_path, source), *arguments)
        assert agent.wait(60.0) == 0, agent.output()
    said = agent.stdout_path.read_text().splitlines()
    assert sorted(said) == [f"rank {rank} began at 11, iteration {iteration}" for rank in (0, 1)]


@pytest.mark.soak
def test_with_min_healthy_the_others_continue_in_their_processes(
    spawn: Spawner, tmp_path: Path
) -> None:
    lighthouse = spawn([*OPEN_LIGHTHOUSE, "--port", "0"], until_teardown=True)
    address = lighthouse.read_line().rpartition(" ")[2].strip()
    path = script(tmp_path, SURVIVOR)
    options = (
        "--nnodes",
        "2:3",
        "--nproc-per-node",
        "1",
        "--restart-policy",
        "min-healthy",
        "--lighthouse",
        address,
    )
    agents = [start_agent(spawn, tmp_path, *options, path) for _ in range(3)]
    places = [agent.expect_line("of 3", 60.0).split() for agent in agents]
    victim = next(place for place in places if place[3] == "2")
    os.kill(int(victim[1]), signal.SIGKILL)
    for agent, place in zip(agents, places, strict=True):
        if place is not victim:
            assert agent.expect_line("of 2", 60.0) == f"pid {place[1]} rank {place[3]} of 2"
            assert agent.wait(60.0) == 0, agent.output()


HANGING = """
import os, time
import torch
import torch.distributed as dist
import everstep as es

@es.restartable(end_timeout_s=1.0)
def train(attempt):
    dist.init_process_group("gloo")
    for step in range(100):
        with es.section("step"):
            dist.barrier()
            if attempt.rank == 1 and step == 3 and attempt.number < 2:
                time.sleep(1000)
    print(f"pid {os.getpid()} attempt {attempt.number}", flush=True)

train()
"""


@pytest.mark.soak
def test_the_rank_monitor_has_the_function_called_again_instead_of_killing(
    spawn: Spawner, tmp_path: Path
) -> None:
    limit = ("--ft-rank-section-timeouts", "step:2")
    agent = start_agent(spawn, tmp_path, *TWO_RANKS, *limit, script(tmp_path, HANGING))
    assert agent.wait(60.0) == 0, agent.output()
    said = agent.stdout_path.read_text().splitlines()
    assert [line.partition("attempt")[2] for line in said] == [" 2", " 2"]
    assert "according to its agent" in stderr_of(agent)


RETURNS_WHEN_ASKED = """
import everstep as es
from everstep.monitor.beats import here
from everstep.monitor.page import W_ABORT_REQUESTED

@es.restartable()
def train(attempt):
    # The agent's request comes just as the function returns.
    if attempt.number == 0:
        here.words[W_ABORT_REQUESTED] = 1

train()
assert not here.words[W_ABORT_REQUESTED], "the agent would kill this process"
"""


def test_a_function_that_returns_has_met_the_agents_request_to_end_it(spawn, tmp_path):
    agent = start_agent(spawn, tmp_path, "--no-standby", script(tmp_path, RETURNS_WHEN_ASKED))
    assert agent.wait(60.0) == 0, agent.output()


KEEPS_THE_GIL = """
import ctypes, os
import everstep as es

is_first = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"

@es.restartable(hang_timeout_s=1.0 if is_first else None, end_timeout_s=1.0)
def train():
    if is_first:
        ctypes.PyDLL(None).sleep(1000)
    print("trained", flush=True)

train()
"""


@pytest.mark.soak
def test_a_process_whose_c_code_keeps_the_gil_is_started_again_with_its_stacks_in_the_log(
    spawn: Spawner, tmp_path: Path
) -> None:
    agent = start_agent(spawn, tmp_path, "--max-restarts", "1", script(tmp_path, KEEPS_THE_GIL))
    assert agent.wait(60.0) == 0, agent.output()
    assert agent.stdout_path.read_text() == "trained\n"
    assert "Timeout (0:00:02)!" in stderr_of(agent)
    assert "(most recent call first)" in stderr_of(agent)


IN_A_GROUP = """
import os
import torch
import everstep as es
from tests.support.kit.loop import make_step, sgd, wrap

net = torch.nn.Linear(4, 1)  # made once, and wrapped again in each call

@es.restartable()
def train(attempt):
    with es.Manager() as manager:
        model, optimizer = wrap(manager, net, sgd(net, lr=0.01))
        # Both groups leave this loop after the same step: the first that they make together again.
        while (result := make_step(model, optimizer, torch.ones(2, 4))).step < 20 or result.participants < 2:
            if result.step == 10 and attempt.number == 0 and os.environ["REPLICA_GROUP_ID"] == "1":
                raise ValueError("bad record")
        for _ in range(1000):  # an agent that would end this process has time to do it
            make_step(model, optimizer, torch.ones(2, 4))

train()
print("trained", flush=True)
"""


@pytest.mark.soak
def test_a_replica_group_that_raises_continues_in_the_process_that_its_agent_has_started(
    spawn: Spawner, tmp_path: Path
) -> None:
    agent = start_agent(spawn, tmp_path, "--replica-groups", "2", script(tmp_path, IN_A_GROUP))
    assert agent.wait(60.0) == 0, agent.output()
    assert agent.stdout_path.read_text().split() == ["trained", "trained"]
    assert "cannot be reached" not in stderr_of(agent)
