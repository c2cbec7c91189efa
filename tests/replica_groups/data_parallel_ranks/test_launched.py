"""torchrun's command line under `everstep run`: one model, in replica groups that come back."""

import json
import os
import signal

import pytest

from everstep.exit_codes import ExitCode
from tests.replica_groups.data_parallel_ranks.launched_job import (
    DEADLINE_S,
    TRAIN,
    ends_well,
    ranks_train,
    weights,
)
from tests.support.kit.agents import script, start_agent, stderr_of
from tests.support.ports import reserved_port
from tests.support.waiting import wait_until

SHOW_PLACE = """
import json, os
names = ("REPLICA_GROUP_ID", "NUM_REPLICA_GROUPS", "RANK", "WORLD_SIZE", "LOCAL_RANK")
print(json.dumps([os.environ.get(name) for name in names]))
"""


def places(*agents):
    lines = [line for agent in agents for line in agent.stdout_path.read_text().splitlines()]
    return sorted(map(json.loads, lines))


def nodes(port, count):
    return ("--nnodes", str(count), "--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{port}")


@pytest.mark.soak
@pytest.mark.parametrize("option", [(), ("--replica-groups", "auto")])
def test_nodes_train_one_model_and_one_that_is_pulled_out_rejoins_by_the_same_command(
    spawn, tmp_path, option
):
    with reserved_port() as port:
        command = (*nodes(port, 2), *option, "--nproc-per-node=2", script(tmp_path, TRAIN))
        command += (str(tmp_path), "1000000")
        first = start_agent(spawn, tmp_path, *command)
        wait_until(lambda: "to see this job's status" in stderr_of(first), DEADLINE_S)
        second = start_agent(spawn, tmp_path, *command)
        survivors = ranks_train(tmp_path, 4, participants=2)
        second.kill()
        second.wait()
        ranks_train(tmp_path, 2, participants=1)
        again = start_agent(spawn, tmp_path, *command)
        assert ranks_train(tmp_path, 4, participants=2)["0-1"] == survivors["0-1"]
        (tmp_path / "enough").touch()
        ends_well(again, first)
    found = weights(first, again)
    assert sorted(found) == ["0-0", "0-1", "1-0", "1-1"]
    assert len(set(found.values())) == 1
    said = stderr_of(first)
    assert said.count("each node is a replica group of 2 ranks") == 1
    assert 'ranks="parts"' in said
    assert "Traceback" not in said
    assert "restart 1" not in said


@pytest.mark.soak
def test_on_one_node_each_worker_is_a_group_and_comes_back_without_being_asked(spawn, tmp_path):
    program = script(tmp_path, TRAIN)
    agent = start_agent(spawn, tmp_path, "--nproc-per-node=3", program, str(tmp_path), "1000000")
    for _ in range(4):
        os.kill(ranks_train(tmp_path, 3, participants=3)["1-0"], signal.SIGKILL)
        ranks_train(tmp_path, 2, participants=2)
    ranks_train(tmp_path, 3, participants=3)
    (tmp_path / "enough").touch()
    ends_well(agent)
    assert len(set(weights(agent).values())) == 1
    assert "restart 4" in stderr_of(agent)


@pytest.mark.soak
def test_a_script_with_its_own_process_group_exits_with_90_before_it_trains_two_models(
    spawn, tmp_path
):
    program = script(tmp_path, TRAIN)
    arguments = ("--nproc-per-node=2", program, str(tmp_path), "5", "own-group")
    agent = start_agent(spawn, tmp_path, *arguments)
    assert agent.wait(DEADLINE_S) == 90
    assert not weights(agent)
    assert 'ranks="copies"' in stderr_of(agent)


@pytest.mark.soak
def test_automatic_groups_make_one_model_of_a_script_with_its_own_process_group(spawn, tmp_path):
    with reserved_port() as port:
        command = (*nodes(port, 2), "--replica-groups=auto", "--nproc-per-node=2")
        command += (script(tmp_path, TRAIN), str(tmp_path), "5", "own-group")
        agents = [start_agent(spawn, tmp_path, *command) for _ in range(2)]
        ends_well(*agents)
    found = weights(*agents)
    assert (len(found), len(set(found.values()))) == (4, 1)


def test_workers_that_are_groups_keep_the_local_ranks_that_torchrun_gives(spawn, tmp_path):
    options = ("--replica-groups", "AUTO", "--nproc-per-node=3", "--no-standby")
    agent = start_agent(spawn, tmp_path, *options, script(tmp_path, SHOW_PLACE))
    ends_well(agent)
    assert places(agent) == [[n, "3", "0", "1", n] for n in "012"]


def test_a_node_with_a_rank_is_the_group_of_that_number(spawn, tmp_path):
    with reserved_port() as port:
        options = (*nodes(port, 3), "--replica-groups=auto", "--nproc-per-node=2", "--no-standby")
        program = script(tmp_path, SHOW_PLACE + "input()")
        agents = [
            start_agent(spawn, tmp_path, *options, f"--node-rank={rank}", program)
            for rank in (2, 0, 1)
        ]
        for agent, rank in zip(agents, "201", strict=True):
            said = sorted(json.loads(agent.read_line()) for _ in range(2))
            assert said == [[rank, "3", n, "2", n] for n in "01"]
        for agent in agents:
            agent.kill(signal.SIGTERM)
        assert [agent.wait() for agent in agents] == [ExitCode.DRAINED] * 3


@pytest.mark.soak
def test_an_exception_before_the_first_step_is_shown_once(spawn, tmp_path):
    program = script(tmp_path, "raise ValueError('no such' + ' data')")
    options = ("--replica-groups=auto", "--nproc-per-node=4", "--no-standby")
    agent = start_agent(spawn, tmp_path, *options, program)
    assert agent.wait() == ExitCode.DO_NOT_RESTART
    log, _, report = stderr_of(agent).partition("FAILED")
    assert log.count("Traceback") == 1
    restarts = [line for line in log.splitlines() if "; restart " in line]
    assert sum("died (ValueError: no such data" in line for line in restarts) == 1
    assert "ValueError: no such data" in report.splitlines()[-1]


@pytest.mark.soak
def test_a_number_of_restarts_that_was_given_holds_for_automatic_groups(spawn, tmp_path):
    options = ("--replica-groups=auto", "--max-restarts=0", "--no-standby")
    agent = start_agent(spawn, tmp_path, *options, script(tmp_path, "print('up'); exit(3)"))
    assert agent.wait() == ExitCode.USER_CODE
    assert agent.stdout_path.read_text().count("up") == 1
    assert "--max-restarts auto" in stderr_of(agent)


@pytest.mark.soak
def test_a_node_that_comes_back_as_the_job_ends_is_told_so(spawn, tmp_path):
    loads_slowly = "import sys\nif 'slow' in sys.argv:\n    input()\n"
    with reserved_port() as port:
        command = (*nodes(port, 2), "--replica-groups=auto", script(tmp_path, loads_slowly + TRAIN))
        command += (str(tmp_path), "1000000")
        first = start_agent(spawn, tmp_path, *command)
        wait_until(lambda: "to see this job's status" in stderr_of(first), DEADLINE_S)
        second = start_agent(spawn, tmp_path, *command)
        ranks_train(tmp_path, 2, participants=2)
        second.kill()
        second.wait()
        ranks_train(tmp_path, 1, participants=1)
        again = start_agent(spawn, tmp_path, *command, "slow")
        wait_until(lambda: "this node is replica group 1" in stderr_of(again), DEADLINE_S)
        (tmp_path / "enough").touch()
        ends_well(again, first)
    assert sorted(weights(first, again)) == ["0-0"]
    assert "the other nodes have finished the job" in stderr_of(again)


@pytest.mark.soak
def test_the_first_node_keeps_its_lighthouse_while_another_still_works(spawn, tmp_path):
    program = script(tmp_path, TRAIN + "if name == '1-0':\n    input()\n")
    with reserved_port() as port:
        command = (*nodes(port, 2), "--replica-groups=auto", program, str(tmp_path), "5")
        first = start_agent(spawn, tmp_path, *command)
        wait_until(lambda: "to see this job's status" in stderr_of(first), DEADLINE_S)
        second = start_agent(spawn, tmp_path, *command)
        wait_until(lambda: "other nodes are still running" in stderr_of(first), DEADLINE_S)
        second.kill(signal.SIGTERM)
        assert second.wait() == ExitCode.DRAINED
        ends_well(first)
