"""Only sums and averages may lack a rank. Otherwise a step waits, or all ranks restart."""

import pytest

from tests.replica_groups.converted_scripts.counting_script import (
    codes_of,
    steps_in,
    steps_in_final_state,
)
from tests.replica_groups.converted_scripts.failing_script import LOSES_NODE, kill_node, notes, run

soak = pytest.mark.soak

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
def test_a_job_with_a_checkpointer_repeats_the_save_that_rank_0_has_missed(start, tmp_path):
    source = SAVES_EACH_EPOCH.format(batches="manager.enumerate", batch=None)
    checkpointer = "es.Checkpointer(manager, 'checkpoints', every_steps=3)"
    run(start, tmp_path, checkpointer + source.replace("resume()[0]", "0")).wait()
    assert notes("saves")[-2:] == [[1, 8], [2, 12]]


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


@soak
def test_without_a_spare_a_live_node_takes_over_rank_0(start, tmp_path):
    job = run(start, tmp_path, LOSES_NODE.format(victim=0, gather=""), groups=3, on_nodes=True)
    kill_node(job)
    job.wait()
    assert "this node takes over rank 0" in job.log
    assert notes("saves") == [[0, 4], [1, 7]]


@soak
def test_a_job_that_lacks_a_needed_node_saves_and_exits_to_be_queued_again(start, tmp_path):
    source = LOSES_NODE.format(
        victim=2, gather="dist.all_gather([torch.ones(1)] * 3, torch.ones(1))"
    )
    job = run(start, tmp_path, source, "--no-progress-timeout=9", groups=3, on_nodes=True)
    kill_node(job)
    assert codes_of(job) == [92, 92], job.log
    assert "the script needs group 2, because it gathers" in job.log
    assert steps_in_final_state(tmp_path) == {5.0}


# ---- gathers, maxima and minima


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


@pytest.mark.parametrize(
    "validation",
    [
        pytest.param("step_without_update()", marks=soak, id="after the backward pass"),
        pytest.param("pass", id="before the forward pass"),
    ],
)
def test_a_validation_in_train_mode_before_the_step_has_all_ranks(start, tmp_path, validation):
    source = f"""
def step_without_update():
    model(torch.ones(1)).sum().backward()

for number in manager.steps(resume()[0], 6):
    die_once((rank, number) == (1, 4))
    if number % 2 == 0:
        {validation}
        scores = [torch.zeros(1), torch.zeros(1)]
        dist.all_gather(scores, torch.tensor([float(rank)]))
        if rank == 0:
            note("scores", torch.cat(scores).tolist())
    step()
    save(number)
"""
    if validation != "pass":
        source = source.replace("    step()\n", "    step() if number % 2 else optimizer.step()\n")
    run(start, tmp_path, source).wait()
    assert notes("scores") == [[0, 1]] * 3


@soak
def test_a_gather_of_each_steps_inputs_makes_the_step_wait(start, tmp_path):
    source = """
for number in manager.steps(6):
    die_once((rank, number) == (1, 3))
    dist.all_gather([torch.zeros(1), torch.zeros(1)], torch.ones(1))
    step()
"""
    job = run(start, tmp_path, source).wait()
    assert "step 4 not committed: a rank that the script needs was down" in job.log
    assert "all ranks restart" not in job.log


@pytest.mark.parametrize(
    ("op", "own", "expected"),
    [
        ("MAX", "2.5 + rank", 3.5),
        pytest.param("MIN", "5 * (1 - rank)", 0, marks=soak),
        pytest.param("MAX", "rank", 1, marks=soak),
    ],
)
def test_a_maximum_or_minimum_has_all_ranks(start, tmp_path, op, own, expected):
    source = f"""
for number in manager.steps(6):
    die_once((rank, number) == (1, 3))
    optimizer.zero_grad()
    loss = -model(torch.ones(1)).sum()
    scale = torch.tensor({own})
    dist.all_reduce(scale, dist.ReduceOp.{op})
    loss.backward()
    if optimizer.step() and rank == 0:
        note("scales", scale.item())
"""
    run(start, tmp_path, source).wait()
    assert notes("scales") == [expected] * 5


@soak
def test_no_step_waits_for_a_rank_because_of_a_flag(start, tmp_path):
    source = """
for number in manager.steps(10**9):
    die_once((rank, number) == (1, 8))
    is_finite = torch.tensor((rank, number) != (1, 6))
    dist.all_reduce(is_finite, dist.ReduceOp.MIN)
    step()
    must_stop = torch.tensor([int(rank == 1 and number > 8)])
    dist.all_reduce(must_stop, dist.ReduceOp.MAX)
    if rank == 0:
        note("finite", is_finite.item())
    if must_stop:
        break
    go_slowly_without_all()
"""
    job = run(start, tmp_path, source).wait()
    assert [number for number, it in enumerate(notes("finite")) if not it] == [6]
    assert "others went on" in job.log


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
    kill_node(job)
    assert [it.wait(40) for it in job.agents] == [92, 92], job.log
    assert "the script needs group 2, because it calls dist.all_reduce() after" in job.log
    assert steps_in_final_state(tmp_path) == {8.0}
