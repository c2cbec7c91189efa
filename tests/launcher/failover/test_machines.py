"""Machines lose power and networks split under real jobs. bench/replica_groups/failover.py says how long it takes.

`Nodes.finish` checks each job: one model, no step lost, and the weights of a replay.
"""

import os
import re
import shutil
import signal
import time

import pytest

from everstep.exit_codes import ExitCode
from tests.launcher.failover.moments import MOMENTS, bring_back, lose, others
from tests.launcher.failover.nodes import DEADLINE_S, RENDEZVOUS, Nodes
from tests.support.namespaces import why_not
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.skipif(bool(why_not()), reason=why_not())]


@pytest.mark.parametrize("moment", MOMENTS)
@pytest.mark.parametrize("count", [3, 5])
def test_each_node_in_turn_loses_power_and_the_others_continue(spawn, tmp_path, count, moment):
    """The leader comes first each time, while it has not had its turn."""
    with Nodes(spawn, tmp_path, count) as nodes:
        nodes.start_all()
        nodes.until_any_may_fail()
        waiting = list(nodes.names)
        while waiting:
            leader = nodes.leader("node0")
            victim = leader if leader in waiting else waiting[0]
            waiting.remove(victim)
            MOMENTS[moment](nodes, victim)
            if waiting:
                bring_back(nodes, victim)
        nodes.finish()


def test_the_limits_of_run_hold_after_a_failover(spawn, tmp_path):
    options = f"--nnodes 3 --replica-groups auto --stuck-timeout 3 {RENDEZVOUS}"
    with Nodes(spawn, tmp_path, 3, options) as nodes:
        nodes.start_all()
        nodes.until_any_may_fail()
        lose(nodes, nodes.leader("node0"))
        slow = others(nodes)[0]
        wait_until(lambda: len(nodes.commits(slow)) > 20, DEADLINE_S)
        (tmp_path / f"halt-{slow}-between").touch()
        nodes.until_logged(slow, "(timeout 3.0 s)")
        nodes.release(slow)
        nodes.until_all_train()
        nodes.finish()


def test_five_nodes_lose_their_leader_for_good_until_two_are_left(spawn, tmp_path):
    with Nodes(spawn, tmp_path, 5) as nodes:
        nodes.start_all()
        while len(nodes.agents) > 2:
            nodes.until_any_may_fail()
            lose(nodes, nodes.leader(others(nodes)[0]))
        nodes.until_logged(others(nodes)[0], "this job needs the node")
        nodes.finish()


@pytest.mark.parametrize("groups", ["--replica-groups auto", ""])
def test_a_first_day_with_torchruns_command(spawn, tmp_path, groups):
    options = f"--nnodes 3 --nproc-per-node 2 {groups} {RENDEZVOUS}"
    with Nodes(spawn, tmp_path, 3, options) as nodes:
        nodes.start_all()
        nodes.until_logged("node1", "any node of this job may fail")
        lose(nodes, "node0")
        nodes.until_logged("node2", "died (its node cannot be reached); others ")
        nodes.until_logged("node2", "others went on after")
        for words in ("status", "status --lighthouse node0:29400"):
            code, said = nodes.ask("node2", words)
            assert (code, "training" in said) == (0, True), said
        bring_back(nodes, "node0", has_disk=False)
        lose(nodes, nodes.leader("node0"))
        nodes.finish()

        (absent,) = set(nodes.names) - set(nodes.agents)
        nodes.power_on(absent)
        nodes.start_all()
        nodes.finish()


@pytest.mark.parametrize(("count", "minority"), [(3, 1), (5, 2)])
def test_in_a_partition_only_the_majority_commits(spawn, tmp_path, count, minority):
    with Nodes(spawn, tmp_path, count) as nodes:
        nodes.start_all()
        nodes.until_any_may_fail()
        few, most = nodes.names[:minority], nodes.names[minority:]
        nodes.hosts.cut_off(*few)
        nodes.until_trained(most, len(most))
        nodes.until_logged("node0", "everstep force-lead")
        assert {commit.groups for name in few for commit in nodes.commits(name)} == {count}
        nodes.hosts.heal()
        nodes.until_all_train()
        nodes.finish()


def test_a_minority_waits_until_the_operator_runs_the_command_that_it_names(spawn, tmp_path):
    with Nodes(spawn, tmp_path, 3) as nodes:
        nodes.start_all()
        nodes.until_any_may_fail()
        nodes.lose_power("node0", "node1")
        nodes.until_logged("node2", "everstep force-lead")
        code, said = nodes.ask("node2", "status")
        assert code != 0
        assert {commit.groups for commit in nodes.commits()} == {3}
        (command,) = re.findall(r"`everstep (force-lead [^`]*)`", said)
        assert nodes.ask("node2", command)[0] == 0
        nodes.until_all_train()
        nodes.finish()


def test_when_a_lost_majority_is_started_again_no_operator_is_needed(spawn, tmp_path):
    with Nodes(spawn, tmp_path, 3) as nodes:
        nodes.start_all()
        nodes.until_any_may_fail()
        nodes.lose_power("node0", "node1")
        for name in ("node0", "node1"):
            nodes.power_on(name, has_disk=False)
            nodes.start(name)
        nodes.until_all_train()
        nodes.finish()


def test_nodes_with_a_notice_release_their_votes_while_their_workers_still_run(spawn, tmp_path):
    with Nodes(spawn, tmp_path, 3) as nodes:
        nodes.start_all()
        nodes.until_any_may_fail()
        nodes.halt("node2", "forward")
        nodes.until_halted("node2", "forward")
        for name in ("node0", "node1"):
            os.kill(nodes.agents[name].pid, signal.SIGTERM)
        wait_until(lambda: nodes.voters("node2") == ["node2"], DEADLINE_S)
        assert all(nodes.workers(name) for name in nodes.names)
        nodes.lose_power("node0", "node1")
        nodes.release("node2")
        nodes.until_all_train()
        nodes.finish()


def test_two_jobs_that_meet_halt_and_notify_until_one_is_kept(spawn, tmp_path):
    told = tmp_path / "told"
    told.touch()
    options = f"--nnodes 1:3 --replica-groups auto {RENDEZVOUS} --rdzv-conf last_call_timeout=1"
    options += f" --notify 'cat >> {told}'"
    with Nodes(spawn, tmp_path, 2, options, CHECKPOINTS="1") as nodes:
        nodes.start_all()
        os.kill(nodes.agents["node0"].pid, signal.SIGTERM)
        nodes.agents.pop("node0").wait(DEADLINE_S)
        nodes.until_all_train()
        nodes.halt("node1", "forward")
        nodes.until_halted("node1", "forward")
        behind = max(commit.step for commit in nodes.commits())
        nodes.hosts.cut_off("node0")
        shutil.rmtree(tmp_path / "node0")
        # No other node can show this one its address.
        nodes.start("node0", f"--local-addr {nodes.hosts.address('node0')}")

        def step_of_node0():
            return max(commit.step for commit in nodes.commits("node0"))

        wait_until(lambda: step_of_node0() > behind + 40, DEADLINE_S, every_s=0.2)
        nodes.hosts.heal()
        wait_until(
            lambda: told.read_text().count("are waiting for `everstep keep`") == 2, DEADLINE_S
        )
        nodes.release("node1")
        # A group saves when it has been stalled for half a minute.
        for name in nodes.names:
            nodes.until_logged(name, "saved step")
        ahead = step_of_node0()
        kept_workers = nodes.workers("node0")
        _, status = nodes.ask("node1", "status")
        _, keep_the_other = re.findall(r"`everstep (keep .*?)`", status)[:2]
        assert keep_the_other in told.read_text()
        assert nodes.ask("node1", keep_the_other)[0] == 0
        nodes.until_all_train()
        assert nodes.workers("node0") == kept_workers
        assert max(commit.step for commit in nodes.commits("node1")) > ahead
        assert "no replica group has made" not in nodes.log("node1")


def lose_the_majority(nodes):
    """Let two of three nodes lose power. Return the step at which node2 then stalls."""
    nodes.start_all()
    nodes.until_any_may_fail()
    wait_until(lambda: len(nodes.commits("node2")) > 50, DEADLINE_S)
    nodes.lose_power("node0", "node1")
    nodes.until_logged("node2", "the lighthouse has no leader")
    return max(commit.step for commit in nodes.commits("node2"))


def wait_for_repair(nodes, seconds):
    until = nodes.lost_power_at + seconds
    wait_until(lambda: time.monotonic() > until, 2 * seconds, every_s=1.0)


def test_a_survivor_waits_ten_minutes_for_a_repair_and_the_job_continues_from_its_memory(
    spawn, tmp_path
):
    with Nodes(spawn, tmp_path, 3) as nodes:
        lose_the_majority(nodes)
        workers = nodes.workers("node2")
        # The node that is repaired first must wait for longer than the default join timeout.
        for name, repair_s in (("node0", 5), ("node1", 640)):
            wait_for_repair(nodes, repair_s)
            nodes.power_on(name, has_disk=False)
            nodes.start(name)
        nodes.until_all_train()
        assert nodes.workers("node2") == workers
        nodes.finish()


def test_a_survivor_that_dies_after_a_minute_of_waiting_has_left_its_step_on_the_disk(
    spawn, tmp_path
):
    with Nodes(spawn, tmp_path, 3, CHECKPOINTS="1") as nodes:
        step = lose_the_majority(nodes)
        wait_for_repair(nodes, 60)
        nodes.lose_power("node2")
        for name in nodes.names:
            nodes.power_on(name, has_disk=False)
        # A node that has died may have logged one more step, which no living group has.
        for file in tmp_path.glob("steps-node[01]-*"):
            file.unlink()
        nodes.start_all()
        assert any(f"the job resumes at step {step}," in nodes.log(name) for name in nodes.names)
        nodes.finish()


@pytest.mark.parametrize(
    ("more", "environment"),
    [("--rdzv-endpoint node0,node1:29400", {}), ("", {"SLURM_JOB_NODELIST": "node[0-3]"})],
)
def test_a_new_machine_finds_the_job_though_the_endpoint_is_dead(
    spawn, tmp_path, more, environment
):
    with Nodes(spawn, tmp_path, 3, spare=1) as nodes:
        nodes.start_all()
        nodes.until_any_may_fail()
        lose(nodes, "node0")
        nodes.start("node3", more, **environment)
        nodes.until_all_train()
        nodes.finish()


def test_a_dead_master_addr_keeps_no_group_from_starting_torchs_process_group(spawn, tmp_path):
    options = "--nnodes 3 --nproc-per-node 2 --replica-groups auto --master-addr node0"
    with Nodes(spawn, tmp_path, 3, options, OWN_PROCESS_GROUP="1") as nodes:
        for rank, name in enumerate(nodes.names):
            nodes.start(name, f"--node-rank {rank}")
        nodes.until_all_train()
        nodes.until_any_may_fail()
        lose(nodes, "node0")
        before = nodes.workers("node1")
        os.kill(before[0], signal.SIGKILL)
        nodes.until_trained(["node2"], 1)
        nodes.until_all_train()
        assert not set(before) & set(nodes.workers("node1"))
        nodes.finish()


def test_the_leaders_node_is_drained_and_hands_the_lighthouse_over(spawn, tmp_path):
    with Nodes(spawn, tmp_path, 3) as nodes:
        nodes.start_all()
        for _ in range(2):
            nodes.until_any_may_fail()
            agent = nodes.agents.pop(nodes.leader(others(nodes)[0]))
            agent.kill(signal.SIGTERM)
            assert agent.wait(DEADLINE_S) == ExitCode.DRAINED
        (last,) = nodes.agents
        assert nodes.leader(last) == last
        nodes.until_trained([last], 1, since=time.monotonic())
        nodes.finish()


def test_without_failover_the_first_node_continues_alone_and_a_line_says_that_it_is_needed(
    spawn, tmp_path
):
    options = f"--replica-groups 1 --num-replica-groups 3 {RENDEZVOUS}"
    with Nodes(spawn, tmp_path, 3, options) as nodes:
        for rank, name in enumerate(nodes.names):
            nodes.start(name, f"--node-rank {rank}")
        nodes.until_all_train()
        assert "pass --failover" in nodes.log("node1")
        nodes.lose_power("node1", "node2")
        nodes.until_all_train()
        nodes.finish()


def test_a_night_in_which_the_first_node_dies_and_comes_back(spawn, tmp_path):
    mail = tmp_path / "mail"
    with Nodes(spawn, tmp_path, 3, EVERSTEP_NOTIFY=f"cat >> {mail}") as nodes:
        nodes.start_all()
        nodes.until_any_may_fail()
        wait_until(lambda: "(usual " in nodes.ask("node1", "status")[1], DEADLINE_S)
        lose(nodes, "node0")
        wait_until(lambda: mail.exists() and "dashboard: " in mail.read_text(), DEADLINE_S)
        assert "DEGRADED: 2 of 3 groups" in mail.read_text()
        assert "its node cannot be reached" in mail.read_text()
        wait_until(lambda: "no longer restarted" in mail.read_text(), DEADLINE_S)
        bring_back(nodes, "node0")
        nodes.until_logged("node0", "this group is back")
        nodes.finish()
    titles = re.findall("^Everstep: (.*)", mail.read_text(), re.MULTILINE)
    assert titles == ["a node was lost", "a group is no longer restarted", "the job has finished"]


@pytest.mark.parametrize(
    "added",
    [
        "--lighthouse node0:29400,node1:29400 --rdzv-id default --replica-group-id 3",
        f"--failover {RENDEZVOUS} --rdzv-id default --replica-group-id 3",
    ],
    ids=["without a vote", "with failover"],
)
def test_a_group_that_is_added_trains_on_when_the_first_node_dies(spawn, tmp_path, added):
    options = f"--failover --replica-groups 1 --num-replica-groups 3 {RENDEZVOUS}"
    with Nodes(spawn, tmp_path, 3, options, spare=1) as nodes:
        for rank, name in enumerate(nodes.names):
            nodes.start(name, f"--node-rank {rank}")
        nodes.until_all_train()
        nodes.until_any_may_fail()
        nodes.options = added
        nodes.start("node3")
        nodes.until_all_train()
        lose(nodes, "node0")
        nodes.finish()
