"""Only sums and averages may lack a rank. Otherwise a step waits, or all ranks restart."""

import json
import os
import signal
import subprocess
import sys

import pytest

from tests.replica_groups.converted_scripts.counting_script import (
    CONVERTED,
    FRAME,
    codes_of,
    steps_in,
    steps_in_final_state,
)
from tests.replica_groups.converted_scripts.jobs import DEADLINE_S
from tests.support.kit.agents import script
from tests.support.waiting import wait_until

soak = pytest.mark.soak

HELPERS = """
import json
rank, size = dist.get_rank(), dist.get_world_size()

def note(name, value):
    with open(name, "a") as file:
        print(json.dumps(value), file=file)

def die_once(condition):
    if condition and is_first(f"died-{rank}"):
        os.kill(os.getpid(), signal.SIGKILL)

def save(epoch, **more):
    if rank == 0:
        torch.save({"epoch": epoch, **net.state_dict(), **more}, "new.pt")
        os.replace("new.pt", "last.pt")
        note("saves", [epoch, net.weight[0].item()])

def resume():
    saved = torch.load("last.pt") if os.path.exists("last.pt") else {"epoch": -1}
    net.load_state_dict(saved, strict=False)
    return saved["epoch"] + 1, saved

def go_slowly_without_all():
    time.sleep(0 if manager.num_participants() == 2 else 0.3)
"""


def run(start, tmp_path, source, *options, **layout):
    return start(*options, script(tmp_path, FRAME + CONVERTED + HELPERS + source), **layout)


def notes(name):
    with open(name) as file:
        return list(map(json.loads, file))


# ---- a restart that would overwrite the checkpoint

FAILS_ON_ALL = """
first = {first}
for epoch in manager.epochs(first, 5):
    for i, _ in manager.enumerate(range(4)):
        if (epoch, i) == (3, 2) and is_first(f"failed-{{rank}}"):
            raise OSError("Stale file handle")
        step()
    {save}
"""


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=soak)])
def test_a_script_that_has_saved_and_does_not_resume_is_stopped_with_its_weights(
    start, tmp_path, ranks
):
    job = run(start, tmp_path, FAILS_ON_ALL.format(first=0, save="save(epoch)"), ranks=ranks)
    assert set(codes_of(job)) == {93}, job.log
    assert "the script has not resumed" in job.log
    assert notes("saves") == [[0, 4], [1, 8], [2, 12]]
    assert steps_in_final_state(tmp_path) == {14.0}


@pytest.mark.parametrize(
    ("first", "save", "options"),
    [
        pytest.param("resume()[0]", "save(epoch)", (), id="resumes", marks=soak),
        pytest.param("0 * resume()[0]", "save(epoch)", (), id="loads only weights", marks=soak),
        pytest.param("0", "save(epoch)", ("--max-restarts=9",), id="a number", marks=soak),
        pytest.param(
            "0", "dist.broadcast_object_list([torch.ones(1)])", (), id="pickles, but never saves"
        ),
    ],
)
def test_any_other_script_restarts(start, tmp_path, first, save, options):
    run(start, tmp_path, FAILS_ON_ALL.format(first=first, save=save), *options).wait()
    assert not list(tmp_path.glob("everstep-final-*"))


# ---- rank 0

SAVES_EACH_EPOCH = """
for epoch in manager.epochs(resume()[0], 3):
    for i, _ in {batches}(range(4)):
        die_once((rank, epoch, i) == (0, 1, {batch}))
        step()
    die_once((rank, epoch) == (0, 1))
    save(epoch)
"""


@pytest.mark.parametrize(
    ("batches", "batch", "ranks"),
    [
        ("manager.enumerate", 3, 1),
        pytest.param("manager.enumerate", 0, 2, marks=soak),
        pytest.param("enumerate", 2, 1, marks=soak),
    ],
)
def test_steps_wait_for_rank_0_so_no_epoch_lacks_its_save(start, tmp_path, batches, batch, ranks):
    source = SAVES_EACH_EPOCH.format(batches=batches, batch=batch)
    job = run(start, tmp_path, source, ranks=ranks).wait()
    # The step at which the others have waited is skipped.
    assert notes("saves") == [[0, 4], [1, 7], [2, 11]]
    assert "others wait: the script needs group 0" in job.log
    assert "all ranks restart" not in job.log


def test_all_ranks_restart_if_rank_0_dies_at_the_end_of_an_epoch(start, tmp_path):
    source = SAVES_EACH_EPOCH.format(batches="manager.enumerate", batch=None)
    job = run(start, tmp_path, source).wait()
    assert notes("saves") == [[0, 4], [1, 8], [2, 12]]
    assert "rank 0 has not finished the end of the epoch" in job.log


@soak
def test_rank_0_does_not_replay_an_epoch_in_which_it_has_saved(start, tmp_path):
    source = """
for epoch in manager.epochs(resume()[0], 2):
    for i in range(4):
        die_once((rank, epoch, i) == (0, 1, 3))
        step()
        if (rank, epoch, i) == (0, 1, 0):
            torch.save(net.state_dict(), "fifth.pt")
    save(epoch)
"""
    run(start, tmp_path, source).wait()
    assert steps_in("fifth.pt") == {5.0}
    assert notes("saves") == [[0, 4], [1, 8]]


@pytest.mark.parametrize(
    ("victim", "saver"), [(1, "rank == 0"), pytest.param(0, "manager.is_main", marks=soak)]
)
def test_no_step_waits_for_a_rank_that_the_script_does_not_need(start, tmp_path, victim, saver):
    source = f"""
for number in manager.steps(10**9):
    die_once((rank, number) == ({victim}, 3))
    step()
    total = torch.ones(1)
    dist.all_reduce(total)
    if {saver}:
        note("steps", [number + 1, net.weight[0].item(), total.item()])
    is_back = torch.tensor(float(rank == {victim} and number > 3))
    dist.all_reduce(is_back, dist.ReduceOp.MAX)
    if is_back:
        break
    go_slowly_without_all()
"""
    job = run(start, tmp_path, source).wait()
    assert all(weight == steps and total == 2 for steps, weight, total in notes("steps"))
    assert "others went on" in job.log


def kill_node(job, name):
    (lost,) = (it for it in job.agents if it.pid == int(notes(name)[0]))
    lost.kill(signal.SIGKILL)
    job.agents.remove(lost)


LOSES_NODE = """
for epoch in manager.epochs(resume()[0], 2):
    for i, _ in manager.enumerate(range(4)):
        if (rank, epoch, i) == ({victim}, 1, 1) and is_first("hangs"):
            note("agent", os.getppid())
            threading.Event().wait()
        {gather}
        step()
    save(epoch)
"""


@soak
def test_without_a_spare_a_live_node_takes_over_rank_0(start, tmp_path):
    job = run(start, tmp_path, LOSES_NODE.format(victim=0, gather=""), groups=3, on_nodes=True)
    wait_until(lambda: (tmp_path / "agent").exists() and notes("agent"), DEADLINE_S)
    kill_node(job, "agent")
    job.wait()
    assert "this node takes over rank 0" in job.log
    assert notes("saves") == [[0, 4], [1, 7]]


@soak
def test_a_job_that_lacks_a_needed_node_saves_and_exits_to_be_queued_again(start, tmp_path):
    source = LOSES_NODE.format(
        victim=2, gather="dist.all_gather([torch.ones(1)] * 3, torch.ones(1))"
    )
    job = run(start, tmp_path, source, "--no-progress-timeout=9", groups=3, on_nodes=True)
    wait_until(lambda: (tmp_path / "agent").exists() and notes("agent"), DEADLINE_S)
    kill_node(job, "agent")
    assert codes_of(job) == [92, 92], job.log
    assert "the script needs group 2, because it gathers" in job.log
    assert steps_in_final_state(tmp_path) == {5.0}


# ---- gathers


def test_a_loss_that_gathers_trains_only_with_all_ranks(start, tmp_path):
    source = """
for number in manager.steps(6):
    die_once((rank, number) == (1, 3))
    optimizer.zero_grad()
    loss = -model(torch.ones(1)).sum()
    targets = [torch.zeros(1), torch.zeros(1)]
    dist.all_gather(targets, torch.tensor([float(rank)]))
    loss.backward()
    if optimizer.step() and rank == 0:
        note("targets", torch.cat(targets).tolist())
"""
    job = run(start, tmp_path, source).wait()
    assert notes("targets") == [[0, 1]] * 5
    assert job.log.count("calls dist.all_gather(), so each step waits for all ranks") == 1


@soak
@pytest.mark.parametrize("epoch", [0, 1], ids=["before the first gather", "after it"])
def test_a_validation_that_gathers_has_all_ranks(start, tmp_path, epoch):
    source = f"""
for epoch in manager.epochs(resume()[0], 2):
    for i, _ in manager.enumerate(range(4)):
        die_once((rank, epoch, i) == (1, {epoch}, 2))
        step()
    scores = [None, None]
    dist.all_gather_object(scores, rank)
    if rank == 0:
        note("scores", scores)
    save(epoch)
"""
    job = run(start, tmp_path, source).wait()
    assert notes("scores") == [[0, 1]] * 2
    assert ("all ranks restart" in job.log) == (epoch == 0)


def test_the_test_after_the_loop_has_all_ranks(start, tmp_path):
    source = """
for number in manager.steps(5):
    die_once((rank, number) == (1, 4))
    step()
dist.barrier()
hits = torch.tensor(1 + rank)
dist.all_reduce(hits)
if rank == 0:
    note("result", [hits.item(), net.weight[0].item()])
"""
    run(start, tmp_path, source).wait()
    assert notes("result") == [[3, 5]]


@soak
def test_a_job_whose_test_after_the_loop_lacks_a_node_saves_and_exits_to_be_queued_again(
    start, tmp_path
):
    source = LOSES_NODE.format(victim=2, gather="") + "dist.all_reduce(torch.ones(1))\n"
    job = run(start, tmp_path, source, "--no-progress-timeout=9", groups=3, on_nodes=True)
    wait_until(lambda: (tmp_path / "agent").exists() and notes("agent"), DEADLINE_S)
    kill_node(job, "agent")
    assert [it.wait(40) for it in job.agents] == [92, 92], job.log
    assert "the script needs group 2, because it calls dist.all_reduce() after" in job.log
    assert steps_in_final_state(tmp_path) == {8.0}


# ---- state that a rank cannot get back

AVERAGES = """
ema = torch.nn.Linear(1, 1, bias=False).requires_grad_(False)
first, saved = resume()
ema.weight.fill_(saved.get("ema", 0))
for epoch in manager.epochs(first, 3):
    for i, _ in manager.enumerate(range(20)):
        die_once((rank, epoch, i) == ({victim}, 1, 5))
        step()
        if {has_ema}:
            ema.weight += 1
        go_slowly_without_all()
    save(epoch, ema=ema.weight.item())
note(f"ema-{{rank}}", [ema.weight.item(), net.weight[0].item()])
"""


@pytest.mark.parametrize(
    ("victim", "has_ema"),
    [(0, "True"), pytest.param(1, "True", marks=soak), pytest.param(0, "rank == 0", marks=soak)],
)
def test_a_rank_with_an_unregistered_average_does_not_rejoin(start, tmp_path, victim, has_ema):
    run(start, tmp_path, AVERAGES.format(victim=victim, has_ema=has_ema)).wait()
    assert notes(f"ema-{victim}") == [[60, 60]]


@soak
def test_another_rank_rejoins_if_only_rank_0_has_such_an_average(start, tmp_path):
    job = run(start, tmp_path, AVERAGES.format(victim=1, has_ema="rank == 0")).wait()
    assert "all ranks restart" not in job.log
    assert notes("ema-0") == [[60, 60]]


@soak
def test_rank_0_does_not_overwrite_the_model_of_an_earlier_loop(start, tmp_path):
    source = """
for _ in manager.steps(2):
    step()
if rank == 0:
    torch.save(net.state_dict(), "first.pt")
for number in manager.steps(6):
    die_once((rank, number) == (0, 3))
    step()
"""
    job = run(start, tmp_path, source)
    assert codes_of(job) == [93], job.log
    assert steps_in("first.pt") == {2.0}
    assert steps_in_final_state(tmp_path) == {5.0}


# ---- a range of nodes


@pytest.mark.parametrize(
    "grouping", ["--job-ranks", pytest.param("--replica-groups=auto", marks=soak)]
)
def test_the_world_is_the_nodes_that_began_until_a_restart_takes_spares_in(
    start, tmp_path, grouping
):
    source = """
note(f"size-{rank}", size)
for _ in manager.steps(10**9 if size == 1 else 3):
    step()
    time.sleep(0.05)
"""
    options = ("--nnodes=1:4", "--rdzv-conf=last_call_timeout=0.1")
    layout = {"on_nodes": True, "only": 1, "grouping": grouping}
    job = run(start, tmp_path, source, *options, **layout)
    wait_until(lambda: (tmp_path / "size-0").exists(), DEADLINE_S)
    job.agents += run(start, tmp_path, source, *options, **layout).agents
    wait_until(lambda: "this node is a spare" in job.log, DEADLINE_S)
    restart = [sys.executable, "-m", "everstep", "restart"]
    env = os.environ | {"TMPDIR": str(tmp_path)}
    done = subprocess.run(restart, capture_output=True, text=True, check=False, env=env)
    assert "with 2 nodes" in done.stdout, done.stderr
    job.wait()
    assert (notes("size-0"), notes("size-1")[-1]) == ([1, 2], 2)
