"""A job without replica groups and without failover, on machines that are network namespaces."""

import re
import subprocess

import pytest

from tests.launcher.failover.nodes import DEADLINE_S, RENDEZVOUS, Nodes
from tests.support.kit.agents import ROOT
from tests.support.namespaces import why_not

pytestmark = pytest.mark.skipif(bool(why_not()), reason=why_not())

WAITS = "import signal, sys\nprint('running', file=sys.stderr)\nsignal.pause()"
# The workers need no store, whose process would import torch.
NO_STORE = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}


# With three nodes the agents find their lighthouse in another way.
@pytest.mark.parametrize("count", [2, pytest.param(3, marks=pytest.mark.soak)])
def test_commands_find_the_job_on_each_node_and_show_how_long_it_waits(spawn, tmp_path, count):
    (tmp_path / "waits.py").write_text(WAITS)
    words = f"run --nnodes {count} {RENDEZVOUS} --rdzv-id night {tmp_path}/waits.py"
    with Nodes(spawn, tmp_path, count, **NO_STORE) as nodes:
        nodes.agents = {name: nodes.everstep(name, words) for name in nodes.names}
        nodes.until_logged("node1", "running")
        assert "STARTING" in nodes.ask("node1", "why")[1]

        nodes.agents["node1"].kill()
        nodes.agents["node1"].wait()
        nodes.until_logged("node0", "the job fails in 9 min")
        assert re.search(r"the job fails in \d min", nodes.ask("node0", "status")[1])
        assert "no job of yours" in nodes.ask("node1", "status")[1]


SAVES = """
import sys, torch, torch.distributed as dist, everstep as es
dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
shard = torch.nn.Linear(1024, 1024)
optimizer = torch.optim.SGD(shard.parameters(), lr=0.1)
for _ in es.MemoryCheckpointer({"shard": shard, "optimizer": optimizer}, every_steps=1).steps(8):
    shard(torch.ones(1024)).sum().backward()
    optimizer.step()
    dist.barrier()
print(open("/proc/net/dev").read(), file=sys.stderr)
dist.destroy_process_group()
"""


@pytest.mark.soak
def test_replicas_take_the_network_of_the_collectives(spawn, tmp_path):
    def ip(name, words):
        command = ["nsenter", f"--net={nodes.hosts.file(name)}", "ip", *words.split()]
        subprocess.run(command, check=True)

    (tmp_path / "saves.py").write_text(SAVES)
    words = f"run --no-standby --nnodes 2 --max-restarts 1 {RENDEZVOUS} {tmp_path}/saves.py"
    with Nodes(spawn, tmp_path, 2, GLOO_SOCKET_IFNAME="ib0") as nodes:
        ip("node0", f"link add ib0 type veth peer name ib0 netns {nodes.hosts.file('node1')}")
        for number, name in enumerate(nodes.names, start=1):
            ip(name, f"address add 10.92.1.{number}/24 dev ib0")
            ip(name, "link set ib0 up")
        nodes.agents = {name: nodes.everstep(name, words) for name in nodes.names}
        assert nodes.agents["node1"].wait(DEADLINE_S) == 0
        received = dict(re.findall(r"(eth0|ib0): *(\d+)", nodes.log("node1")))
        assert int(received["eth0"]) < 4 << 20 < int(received["ib0"])


IMPORTS = """
import os, signal, sys
was_ready = "timm" in sys.modules
os.environ["PYTORCH_ALLOC_CONF"] = "large"
import torch, timm
print("running", was_ready, torch.allocator, file=sys.stderr)
signal.pause()
"""


@pytest.mark.soak(release=True)
def test_a_spare_has_imported_what_the_other_nodes_workers_have(spawn, tmp_path):
    # These libraries have the names of real ones, but load at once.
    packages = tmp_path / "site-packages"
    (packages / "torch").mkdir(parents=True)
    (packages / "timm").mkdir()
    (packages / "torch/__init__.py").write_text(
        "import os\nallocator = os.getenv('PYTORCH_ALLOC_CONF')"
    )
    (packages / "torch/_dynamo.py").touch()
    (packages / "timm/__init__.py").touch()
    (tmp_path / "imports.py").write_text(IMPORTS)
    words = f"run --log-level debug --nnodes 2 {RENDEZVOUS} {tmp_path}/imports.py"
    with Nodes(spawn, tmp_path, 3, PYTHONPATH=f"{packages}:{ROOT}/src", **NO_STORE) as nodes:
        nodes.agents = {name: nodes.everstep(name, words) for name in ("node0", "node1")}
        nodes.until_logged("node1", "running False large")
        nodes.agents["node2"] = nodes.everstep("node2", words)
        nodes.until_logged("node2", "a standby is ready")

        nodes.agents["node1"].kill()
        nodes.until_logged("node2", " large")
        assert "running True large" in nodes.log("node2")
