"""Jobs with two ranks on each of several nodes, which are network namespaces that can lose power."""

import re
import shlex
from pathlib import Path

import pytest

from tests.launcher.failover.nodes import RENDEZVOUS, Nodes
from tests.memory import jobs
from tests.memory.jobs import DEADLINE_S, STEPS, spans, steps_run
from tests.support.kit.agents import stderr_of
from tests.support.namespaces import why_not
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.skipif(bool(why_not()), reason=why_not())]


class Job(Nodes):
    def __init__(self, spawn, folder, machines, options, *arguments):
        super().__init__(spawn, folder, machines, GLOO_SOCKET_IFNAME="eth0")
        script = shlex.join([jobs.SCRIPT, str(folder), *arguments])
        self._words = f"run --no-standby {RENDEZVOUS} {options} {script}"

    def add(self, *names):
        for name in names:
            self.agents[name] = self.everstep(name, self._words)

    def until_fault(self, number):
        def has_happened():
            assert all(agent.is_alive() for agent in self.agents.values())
            return (self._folder / f"fault{number}").exists()

        wait_until(has_happened, DEADLINE_S)

    def wait(self):
        for agent in self.agents.values():
            assert agent.wait(DEADLINE_S) == 0, agent.output()

    def resumed_steps(self, name):
        return re.findall(r"resuming from the in-memory checkpoint of step (\d+)", self.log(name))

    def received_mib(self, name):
        counters = Path(f"/proc/{self.agents[name].pid}/net/dev").read_text()
        return int(re.search(r"eth0: *(\d+)", counters)[1]) / (1 << 20)


@pytest.mark.parametrize("how", [[], ["--fsdp"]], ids=["ddp", "fsdp"])
def test_both_nodes_lose_power_in_a_row_and_spares_reach_the_same_result(spawn, tmp_path, how):
    options = "--nnodes 2 --nproc-per-node 2 --max-restarts 3 --failover"
    # The second loss comes before a newer checkpoint, and the kill while one is being replicated.
    faults = ("2:12:halt", "0:12:halt", "3:copied18:kill")
    with Job(spawn, tmp_path, 4, options, *faults, "--ballast-mib=64", *how) as job:
        job.add("node0", "node1")
        job.until_fault(0)
        # The ballast is equal on all ranks, so each checkpoint has it once, and it is not sent.
        assert 64 < jobs.checkpoint_mib(job.agents["node1"]) < 2 * 66
        assert job.received_mib("node1") < 32

        job.add("node2")
        job.until_any_may_fail()
        job.lose_power("node1")
        job.until_fault(1)
        job.until_logged("node2", "the learning rates (2 of 4 ranks)")
        job.add("node3")
        job.until_any_may_fail()
        job.lose_power("node0")
        job.wait()

        assert job.resumed_steps("node2") in (["9", "9", "15"], ["9", "9", "18"])
    jobs.assert_same_as_under_torchrun(spawn, tmp_path, *how, ranks=4)


def test_neither_a_kill_nor_an_exception_after_a_resume_drops_the_checkpoint(spawn, tmp_path):
    options = "--nnodes 2 --nproc-per-node 2 --max-restarts 3"
    with Job(spawn, tmp_path, 2, options, "3:12:kill", "3:11:kill", "2:11:raise") as job:
        job.add("node0", "node1")
        job.wait()

        assert job.resumed_steps("node0") == ["9", "9", "9"]
        assert steps_run(job.agents["node0"]) == spans((1, 11), (10, 10), (10, 10), (10, STEPS))


@pytest.mark.parametrize(
    ("nodes", "spares", "reason"),
    [
        ("3", ["node3", "node4"], "no complete checkpoint is in memory"),
        ("1:3 --rdzv-conf last_call_timeout=15", [], "the world size has changed from 3 to 1"),
    ],
    ids=["replica-lost", "smaller"],
)
def test_the_script_resumes_by_itself_when_memory_cannot_help(
    spawn, tmp_path, nodes, spares, reason
):
    with Job(spawn, tmp_path, 5, f"--nnodes {nodes} --max-restarts 3", "0:12:halt") as job:
        job.add("node0", "node1", "node2")
        job.until_fault(0)
        job.lose_power("node1", "node2")
        job.add(*spares)
        job.wait()

        assert stderr_of(job.agents["node0"]).count(reason) == 1
        assert steps_run(job.agents["node0"]) == spans((1, 11), (9, STEPS))
