"""A script with its own sampler, rank 0 and checkpoints goes through kills and rejoins."""

import os
import re
import signal

import pytest
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from tests.replica_groups.converted_scripts.collective_results import results_among
from tests.replica_groups.converted_scripts.jobs import DEADLINE_S, SCRIPT, Job, under_torchrun
from tests.support.kit.agents import script
from tests.support.waiting import wait_until

soak = pytest.mark.soak


@pytest.mark.parametrize(
    ("loop", "groups", "ranks", "victim"),
    [
        ("epochs", 3, 1, 0),
        ("steps", 2, 2, 1),
        pytest.param("epochs", 2, 2, 3, marks=soak),
        pytest.param("steps", 2, 1, 1, marks=soak),
    ],
)
def test_a_killed_group_rejoins_with_its_ranks_at_the_top_of_the_loop(
    start, tmp_path, loop, groups, ranks, victim
):
    command = (SCRIPT, tmp_path, f"--loop={loop}", f"--dies={victim}@2", "--until-back")
    job = start(*command, groups=groups, ranks=ranks).wait()
    size = groups * ranks
    job.weights(size)
    survivors = [rank for rank in range(size) if rank // ranks != victim // ranks]

    # The group that rejoins is given what it got at the job's start, even by its own broadcast.
    setups = job.said("setup")
    assert len(setups) == size + ranks
    assert len({it["name"] for it in setups}) == 1
    for said in setups + job.said("end"):
        assert said["results"] == results_among(range(size), size)

    iterations = job.said("iteration", rank=survivors[0])
    assert [it["number"] for it in iterations] == list(range(len(iterations)))
    assert iterations[2]["results"] == results_among(survivors, size)
    first, _, back = job.said("iteration", rank=victim)
    assert back["number"] == iterations[-1]["number"]
    assert back["shared"] == iterations[-1]["shared"]
    assert back["own"] not in {first["own"], *(it["own"] for it in iterations)}

    for told in ("of the data is skipped", "dist.all_reduce()", "dist.all_gather()"):
        assert job.log.count(told) == 1, job.log
    # The learning rate that the script has loaded from its checkpoint is no edit of the user's.
    assert "settings of the script are not used" not in job.log
    assert "the job begins at" not in job.log
    assert ("no rank does rank 0's work" in job.log) == (0 not in survivors)
    assert not list(tmp_path.glob("everstep-final-*"))


@soak
def test_a_group_waits_for_the_top_of_an_epoch_of_many_steps(start, tmp_path):
    job = start(SCRIPT, tmp_path, "--batches=1500", "--dies=1@0", "--until-back")
    job.wait().weights(2)
    assert int(re.search(r"contributes again from step (\d+)", job.log)[1]) % 1500 == 1


@soak
@pytest.mark.parametrize(("loop", "ranks"), [("epochs", 2), ("steps", 1)])
def test_the_weights_are_torchruns_even_if_everything_dies_on_the_way(
    start, spawn, tmp_path, loop, ranks
):
    options = (f"--loop={loop}", "--count=5", "--width=700")
    size = 2 * ranks
    (tmp_path / "plain").mkdir()
    plain = under_torchrun(spawn, size, SCRIPT, tmp_path / "plain", "--plain", *options)
    dies = [f"{rank}@3" for rank in range(0, size, ranks)]
    job = start(SCRIPT, tmp_path, *options, "--dies", *dies, ranks=ranks).wait()
    assert job.weights(size) == pytest.approx(plain.weights(size), abs=1e-6)
    assert job.said("end")[0]["results"] == plain.said("end")[0]["results"]
    assert [it["number"] for it in job.said("iteration", rank=0)] == [0, 1, 2, 3, 4]
    assert re.findall(r"the job begins at (\w+) (\d+)", job.log) == [(loop[:-1], "3")]
    for rank in range(size):
        (ours,), (torchs,) = (it.said("iteration", rank=rank, number=1) for it in (job, plain))
        assert ours["own"] == torchs["own"]


@soak
def test_the_others_wait_for_a_group_that_dies_in_the_setup(start, tmp_path):
    job = start(SCRIPT, tmp_path, "--count=2", "--dies=0@setup", groups=3).wait()
    job.weights(3)
    assert len({it["name"] for it in job.said("setup")}) == 1
    assert len(job.said("iteration")) == 6


@soak
def test_a_job_that_ends_without_rank_0_fails_and_keeps_its_weights(start, tmp_path):
    job = start(SCRIPT, tmp_path, "--count=3", "--dies=0@2")
    assert job.agents[0].wait(DEADLINE_S) == 1, job.log
    (path,) = tmp_path.glob("everstep-final-*")
    # The advised command must not overwrite a file that the script may have saved.
    assert f"dcp_to_torch {path} {path}.pt" in job.log
    dcp_to_torch_save(path, "final.pt")
    saved = torch.load("final.pt")["model"]["first.0.weight"]
    assert saved.flatten()[:4].tolist() == job.said("end")[0]["weights"][:4]


@soak
def test_a_group_that_has_waited_for_a_job_that_died_starts_again(start, tmp_path):
    job = start(SCRIPT, tmp_path, "--batches=100000000", "--dies=1@0")
    wait_until(lambda: "joins at the start of the next epoch" in job.log, DEADLINE_S)
    os.kill(job.said("setup", rank=0)[0]["pid"], signal.SIGKILL)
    wait_until(lambda: len(job.said("setup")) == 5, DEADLINE_S)
    old, _, _, *new = (it["name"] for it in job.said("setup"))
    assert new[0] == new[1] != old
    job.agents[0].kill(signal.SIGTERM)
    job.agents[0].wait(DEADLINE_S)


@soak
def test_a_group_that_was_left_behind_saves_nothing_and_rejoins_as_a_new_process(start, tmp_path):
    job = start(SCRIPT, tmp_path, "--batches=300", "--until-back")
    wait_until(lambda: job.said("iteration", rank=0), DEADLINE_S)
    pid = job.said("setup", rank=0)[0]["pid"]
    os.kill(pid, signal.SIGSTOP)
    wait_until(lambda: "rank 0 is down" in job.log, DEADLINE_S)
    os.kill(pid, signal.SIGCONT)
    job.wait().weights(2)
    assert job.said("end", rank=0)[0]["pid"] != pid
    assert all(it["results"]["gathered"] == [1, 2] for it in job.said("iteration", rank=0))


@soak
def test_the_user_is_notified_when_rank_0_stays_down_and_nothing_saves(start, tmp_path):
    told = tmp_path / "told"
    options = ("--max-restarts=0", f"--notify=cat >> {told}")
    job = start(*options, SCRIPT, tmp_path, "--batches=1000", "--dies=0@0")
    wait_until(lambda: told.exists() and "are not being written" in told.read_text(), DEADLINE_S)
    assert "rank 0 has been down for over a minute" in job.log
    job.agents[0].kill(signal.SIGTERM)
    job.agents[0].wait(DEADLINE_S)
    assert list(tmp_path.glob("everstep-final-*/.metadata")), job.log


@pytest.mark.extra
def test_a_model_that_inductor_compiles_goes_through_a_kill_and_a_rejoin(start, tmp_path):
    job = start(SCRIPT, tmp_path, "--compile", "--dies=1@5", "--until-back")
    job.wait(deadline_s=4 * DEADLINE_S).weights(2)
    assert len(job.said("setup")) == 3
    assert len(job.said("compiled", by_inductor=True)) == 2
    # torch warns of that if it traces Everstep's own code, whose state changes in each step.
    assert "recompile_limit" not in job.log


WAITS_FOR_RANK_ZERO = """
import json, threading
import torch.distributed as dist
import everstep as es

es.init_process_group("gloo")
print(json.dumps({"event": "start", "rank": dist.get_rank()}), flush=True)
if dist.get_rank() == 0:
    threading.Event().wait()
try:
    dist.barrier()
except es.GroupDrained:
    print(json.dumps({"event": "drained", "rank": dist.get_rank()}), flush=True)
    raise
"""


def test_all_ranks_of_a_group_leave_that_is_signalled_while_it_waits_for_rank_0(start, tmp_path):
    job = start(script(tmp_path, WAITS_FOR_RANK_ZERO), ranks=2)
    wait_until(lambda: len(job.said("start")) == 4, DEADLINE_S)
    (waiting,) = [it for it in job.agents if Job([it]).said("start", rank=2)]
    os.kill(waiting.pid, signal.SIGTERM)
    waiting.wait(DEADLINE_S)
    for agent in job.agents:
        agent.end()
    assert sorted(it["rank"] for it in job.said("drained")) == [2, 3], job.log
