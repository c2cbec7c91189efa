"""A script that runs without fault tolerance says so."""

import pytest

from tests.support.kit.agents import script

NATIVE = """
import everstep as es
with es.Manager(): pass
"""
TORCHRUN = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]


@pytest.mark.parametrize("launcher", [[], pytest.param(TORCHRUN, marks=pytest.mark.soak)])
def test_a_script_without_a_lighthouse_says_once_how_to_start_it(spawn, tmp_path, launcher):
    path = str(script(tmp_path, NATIVE))
    process = spawn([*launcher, path], env={"EVERSTEP_LIGHTHOUSE": None})
    assert process.wait(120) == 0
    (line,) = [it for it in process.output().splitlines() if "without fault tolerance" in it]
    assert "`everstep run --replica-groups auto`" in line
