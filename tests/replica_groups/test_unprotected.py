"""A script that runs without fault tolerance says so."""

import pytest

from tests.support.kit.agents import script

CONVERTED = """
import everstep as es
es.init_process_group("gloo")
"""
TORCHRUN = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]


@pytest.mark.parametrize("launcher", [[], pytest.param(TORCHRUN, marks=pytest.mark.soak)])
def test_a_converted_script_without_a_lighthouse_says_once_how_to_start_it(
    spawn, tmp_path, launcher
):
    path = str(script(tmp_path, CONVERTED))
    process = spawn([*launcher, path], env={"EVERSTEP_LIGHTHOUSE": None})
    assert process.wait(120) == 0
    (line,) = [it for it in process.output().splitlines() if "without fault tolerance" in it]
    assert "`everstep run --job-ranks`" in line


@pytest.mark.soak
def test_a_native_loop_is_told_its_own_option(spawn, tmp_path):
    path = script(tmp_path, "import everstep as es\nwith es.Manager(): pass")
    process = spawn([path], env={"EVERSTEP_LIGHTHOUSE": None})
    assert process.wait(120) == 0
    assert process.output().count("`everstep run --replica-groups auto`") == 1
