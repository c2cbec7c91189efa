"""A rank does not rejoin or resume without its state, and does not overwrite an earlier stage."""

import pytest

from tests.replica_groups.converted_scripts.counting_script import (
    codes_of,
    steps_in,
    steps_in_final_state,
)
from tests.replica_groups.converted_scripts.failing_script import notes, run

soak = pytest.mark.soak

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


def test_an_average_that_the_loop_creates_is_noticed(start, tmp_path):
    source = """
first, saved = resume()
ema = None
for epoch in manager.epochs(first, 3):
    for i, _ in manager.enumerate(range(20)):
        die_once((rank, epoch, i) == (0, 1, 5))
        if ema is None and (epoch, i) >= (0, 18):
            ema = torch.nn.Linear(1, 1, bias=False).requires_grad_(False)
            ema.weight.fill_(saved.get("ema", 0))
        step()
        if ema is not None:
            ema.weight += 1
    save(epoch, ema=ema.weight.item())
note(f"ema-{rank}", [ema.weight.item(), net.weight[0].item()])
"""
    run(start, tmp_path, source).wait()
    assert notes("ema-0") == [[42, 60]]


@soak
@pytest.mark.parametrize("has_checkpointer", [False, True])
def test_an_average_that_is_a_plain_list_of_tensors_is_noticed(start, tmp_path, has_checkpointer):
    source = f"""
if {has_checkpointer}:
    es.Checkpointer(manager, "checkpoints", every_steps=7)
first, saved = resume()
shadow = [torch.full_like(it, saved.get("ema", 0)) for it in net.parameters()]
for epoch in manager.epochs(first, 3):
    for i, _ in manager.enumerate(range(20)):
        die_once((rank, epoch, i) == (0, 1, 5))
        optimizer.zero_grad()
        (-model(torch.ones(1))).sum().backward()
        if optimizer.step():
            shadow[0].add_(1)
    save(epoch, ema=shadow[0][0].item())
note(f"ema-{{rank}}", shadow[0][0].item() - net.weight[0].item())
"""
    run(start, tmp_path, source).wait()
    assert notes("ema-0") == [0]


@soak
def test_a_frozen_teacher_and_lists_that_each_step_rebuilds_restart_nobody(start, tmp_path):
    source = """
for number in manager.steps(10**9):
    die_once((rank, number) == (1, 20))
    if number == 5:
        teacher = torch.nn.Linear(1, 2)
    before = [it.detach().clone() for it in net.parameters()]
    weights = net.state_dict()
    step()
    gradients = [it.grad for it in net.parameters()]
    is_back = torch.tensor(rank == 1 and number > 20)
    dist.all_reduce(is_back, dist.ReduceOp.MAX)
    if is_back:
        break
    go_slowly_without_all()
"""
    job = run(start, tmp_path, source).wait()
    assert "all ranks restart" not in job.log
    assert "not registered" not in job.log


# ---- with an es.Checkpointer, which a restart of all ranks would resume from

CHECKPOINTED = """
es.Checkpointer(manager, "checkpoints", every_steps=7)
def new_average():
    return torch.nn.Linear(1, 2, bias=False).requires_grad_(False).apply(lambda it: it.weight.zero_())

ema = {ema}
for epoch in manager.epochs(3):
    for i, _ in manager.enumerate(range(20)):
        die_once((epoch, i) == (1, 5) and rank in {victims})
        optimizer.zero_grad()
        (-model(torch.ones(1))).sum().backward()
        if optimizer.step() and {has_ema}:
            ema = ema or new_average()
            ema.weight += 1
        go_slowly_without_all()
if ema is not None:
    note(f"ema-{{rank}}", ema.weight[0].item() - net.weight[0].item())
"""


def checkpointed(victims, ema="new_average()", has_ema="True"):
    return CHECKPOINTED.format(victims=victims, ema=ema, has_ema=has_ema)


@pytest.mark.parametrize(
    ("victims", "ranks"),
    [
        pytest.param([0], 1, id="rank 0"),
        pytest.param([3], 2, id="another group", marks=soak),
        pytest.param([0, 1], 1, id="all ranks", marks=soak),
    ],
)
def test_an_unregistered_average_is_copied_and_saved(start, tmp_path, victims, ranks):
    run(start, tmp_path, checkpointed(victims), ranks=ranks).wait()
    assert [notes(f"ema-{rank}") for rank in range(2 * ranks)] == [[0]] * 2 * ranks


@soak
def test_an_average_that_a_rank_cannot_load_stops_the_job_until_it_is_created_before_the_loop(
    start, tmp_path
):
    job = run(start, tmp_path, checkpointed([0], ema="None"))
    assert codes_of(job) == [90], job.log
    assert "Create it before the loop" in job.log
    run(start, tmp_path, checkpointed([0])).wait()
    assert notes("ema-0") == [0]


ONLY_RANK_ZERO = {"ema": "None if rank else new_average()", "has_ema": "rank == 0"}


@soak
def test_rank_0_does_not_rejoin_without_an_average_that_only_it_had(start, tmp_path):
    source = checkpointed([0], **ONLY_RANK_ZERO)
    job = run(start, tmp_path, source)
    assert codes_of(job) == [90], job.log
    assert "register it on rank 0" in job.log
    assert not (tmp_path / "ema-0").exists()
    registers = "if rank == 0:\n    manager.register('ema', ema)\nfor epoch in"
    run(start, tmp_path, source.replace("for epoch in", registers)).wait()


@soak
def test_another_rank_rejoins_without_an_average_that_only_rank_0_has(start, tmp_path):
    run(start, tmp_path, checkpointed([1], **ONLY_RANK_ZERO)).wait()
    assert notes("ema-0") == [0]


STAGES = """
es.Checkpointer(manager, "checkpoints", every_steps=100)
for _ in manager.steps(2):
    step()
die_once(rank == 0 and {dies_between})
if rank == 0 and {saves}:
    torch.save(net.state_dict(), "first.pt")
for number in manager.steps(12):
    die_once((rank, number) == (0, 3))
    step()
"""


def test_no_rejoin_or_resume_overwrites_the_model_of_an_earlier_loop(start, tmp_path):
    for _ in range(2):
        job = run(start, tmp_path, STAGES.format(dies_between=False, saves=True))
        assert codes_of(job) == [90], job.log
        assert "only if the file does not exist" in job.log
        assert steps_in("first.pt") == {2.0}
    guarded = STAGES.format(dies_between=False, saves="not os.path.exists('first.pt')")
    run(start, tmp_path, guarded + "save(0)").wait()
    assert steps_in("first.pt") == {2.0}
    # Each step at which the other rank has waited is skipped.
    assert 11 <= notes("saves")[0][1] <= 13


@soak
def test_rank_0_makes_the_save_between_two_loops_that_it_has_missed(start, tmp_path):
    run(start, tmp_path, STAGES.format(dies_between=True, saves=True)).wait()
    assert steps_in("first.pt") == {2.0}
