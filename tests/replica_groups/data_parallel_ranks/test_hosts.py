"""The command for several nodes in docs/guides/run.md, on hosts that are network namespaces."""

import re
import shlex
import sys

import pytest

from tests.replica_groups.data_parallel_ranks.launched_job import (
    TRAIN,
    ends_well,
    ranks_train,
    weights,
)
from tests.support.kit.agents import QUIET, ROOT, script, stderr_of
from tests.support.namespaces import Hosts, why_not

pytestmark = [pytest.mark.soak, pytest.mark.skipif(bool(why_not()), reason=why_not())]

NODES = ("node0", "node1", "node2")
EXEC = "import os, sys; os.execvp(sys.argv[1], sys.argv[1:])"


def guide_options():
    """Return the options of the guide's command, for three nodes of two workers."""
    guide = (ROOT / "docs/guides/run.md").read_text().replace("\\\n", "")
    (options,) = set(re.findall(r"^\$ everstep run (.*--nnodes 3 .*) \S+\.py", guide, re.MULTILINE))
    return options.replace("node 8", "node 2")


def start_on(spawn, hosts, node, folder):
    """As on Debian and Ubuntu, a host's own name stands for a loopback address there."""
    names = "".join(
        f"{'127.0.1.1' if name == node else hosts.address(name)} {name}\n" for name in NODES
    )
    (folder / f"hosts-{node}").write_text(f"127.0.0.1 localhost\n{names}")
    program = shlex.join([str(folder / "train.py"), str(folder), "1000000"])
    run = f'exec "$PYTHON" -m everstep.cli run {guide_options()} {program}'
    no_dns = "mount --bind /dev/null /etc/resolv.conf"
    shell = f"hostname {node} && mount --bind {folder}/hosts-{node} /etc/hosts && {no_dns} && {run}"
    inside = ["nsenter", f"--net={hosts.file(node)}", "unshare", "--mount", "--uts"]
    environment = QUIET | {
        "TMPDIR": str(folder),
        "EVERSTEP_TOKEN": "the token of this test",
        "PYTHON": sys.executable,
        "PYTHONPATH": f"{ROOT / 'src'}:{ROOT}",
    }
    return spawn(["-c", EXEC, *inside, "sh", "-c", shell], env=environment)


def test_the_others_train_on_when_a_node_loses_its_power_and_it_rejoins_as_its_group(
    spawn, tmp_path
):
    script(tmp_path, TRAIN, "train.py")
    with Hosts(NODES) as hosts:
        first, second, third = (start_on(spawn, hosts, node, tmp_path) for node in NODES)
        before = ranks_train(tmp_path, 6, participants=3)
        hosts.cut_off("node2")
        third.kill()
        third.wait()
        survivors = ranks_train(tmp_path, 4, participants=2)
        assert survivors.items() <= before.items()
        hosts.heal()
        again = start_on(spawn, hosts, "node2", tmp_path)
        assert ranks_train(tmp_path, 6, participants=3).keys() == before.keys()
        (tmp_path / "enough").touch()
        ends_well(again, second, first)
    found = weights(first, second, again)
    assert (len(found), len(set(found.values()))) == (6, 1)
    assert "died (its node cannot be reached); others " in stderr_of(first)
    assert "others went on after" in stderr_of(first)
