"""A model that is sharded over all nodes restarts on a spare, as docs/guides/run.md says."""

import os
import shlex
import signal

import pytest
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from tests.launcher.failover.nodes import DEADLINE_S, RENDEZVOUS, Nodes
from tests.support.kit.agents import QUIET, ROOT
from tests.support.namespaces import why_not

pytestmark = [pytest.mark.extra, pytest.mark.skipif(bool(why_not()), reason=why_not())]

OPTIONS = f"--nnodes 2 --max-restarts 10 --restart-on-hang --failover {RENDEZVOUS}"
STEPS = 100
# Gloo listens at the address of the host's name, which on these nodes is loopback, as on Debian.
ON_CPUS = {"DS_ACCELERATOR": "cpu"}
ON_NODES = ON_CPUS | {"GLOO_SOCKET_IFNAME": "eth0"}


def weights_of_fsdp(checkpoints):
    dcp_to_torch_save(checkpoints / str(STEPS), checkpoints / "whole.pt")
    return torch.load(checkpoints / "whole.pt")["model"]


def weights_of_zero3(checkpoints):
    from deepspeed.utils.zero_to_fp32 import get_fp32_state_dict_from_zero_checkpoint

    return get_fp32_state_dict_from_zero_checkpoint(str(checkpoints), f"global_step{STEPS}")


@pytest.mark.parametrize(
    ("example", "weights_of"), [("fsdp.py", weights_of_fsdp), ("zero3.py", weights_of_zero3)]
)
def test_a_kill_a_hang_and_the_first_nodes_loss_of_power_change_no_weight(
    spawn, tmp_path, example, weights_of
):
    def script(name):
        paths = (
            ROOT / "tests/launcher/restarts/halting.py",
            tmp_path,
            ROOT / "examples/restart" / example,
        )
        return [*map(str, paths), "--steps", str(STEPS), "--checkpoints", str(tmp_path / name)]

    torchrun = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    undisturbed = spawn([*torchrun, *script("undisturbed")], env=QUIET | ON_CPUS)
    assert undisturbed.wait(DEADLINE_S) == 0, undisturbed.output()

    words = f"run {OPTIONS} {shlex.join(script('disturbed'))}"
    with Nodes(spawn, tmp_path, 3, **ON_NODES) as nodes:
        nodes.halt("node1", 30)
        nodes.halt("node1", 50)
        nodes.halt("node0", 70)
        for name in ("node0", "node1"):
            nodes.agents[name] = nodes.everstep(name, words)
        nodes.until_halted("node1", 30)
        nodes.agents["node2"] = nodes.everstep("node2", words)
        nodes.until_any_may_fail()

        os.kill(int((tmp_path / "halted-node1-30").read_text()), signal.SIGKILL)

        for name in ("node0", "node1"):
            nodes.until_logged(name, "no step for")
        assert (
            "Rank 1 on node1 has not reached it, and is at halting.py:"
            in nodes.ask("node2", "why")[1]
        )
        nodes.until_logged("node0", "a worker died (rank 1: hangs at halting.py:")

        nodes.until_halted("node0", 70)
        nodes.lose_power("node0")
        # The lighthouse has died with it.
        nodes.until_logged("node1", "node node0 was lost")

        for agent in nodes.agents.values():
            assert agent.wait(DEADLINE_S) == 0, agent.output()
            print(agent.output())

    expected = weights_of(tmp_path / "undisturbed")
    torch.testing.assert_close(weights_of(tmp_path / "disturbed"), expected, rtol=0, atol=0)
