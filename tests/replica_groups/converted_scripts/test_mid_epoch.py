"""A group that cannot enter in mid-epoch restarts for free, and waits for the next epoch."""

import json

import pytest

from tests.replica_groups.converted_scripts.jobs import DEADLINE_S
from tests.support.kit.agents import script
from tests.support.waiting import wait_until

soak = pytest.mark.soak

# The victim is killed early in epoch 0. That epoch lasts until its group waits for the next one.
SOURCE = """
import json, os, random, time
import torch, torch.distributed as dist
import everstep as es

manager = es.init_process_group("gloo", min_replicas={min_replicas})
rank = dist.get_rank()
is_victim = rank == {victim}
torch.manual_seed(0)
random.seed(0)
model = es.DistributedDataParallel(manager, torch.nn.Linear(1, 1))
optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01))
replica = manager._engine.participant.session.runtime.replica
plain = torch.utils.data.DataLoader(torch.ones(100_000, 1))
losses = []
open(f"start-{{rank}}-{{os.getpid()}}", "w").close()

def logged():
    for batch in plain:
        yield batch
        sum(losses) / len(losses)

def with_outage():
    if os.path.exists("killed") and not os.path.exists("outage"):
        open("outage", "w").close()
        raise ConnectionResetError
    yield from plain

def on_any_rank(condition):
    flag = torch.tensor(float(condition))
    dist.all_reduce(flag, dist.ReduceOp.MAX)
    return bool(flag)

trained = []
for epoch in manager.epochs({epochs}):
    random.random()
    for i, x in manager.enumerate({loader}):
        if i == 0:
            example = x
        if is_victim:
            {in_iteration}
        optimizer.zero_grad()
        model(x).sum().backward()
        if optimizer.step():
            trained.append([epoch, i, torch.rand(()).item(), random.random()])
        losses.append(1.0)
        if is_victim and i == 2 and not os.path.exists("killed"):
            open("killed", "w").close()
            os.kill(os.getpid(), 9)
        time.sleep(0.05)
        if on_any_rank(i == 3 if epoch else {ends_epoch}):
            break
    if is_victim:
        {after_epoch}
json.dump(trained, open(f"trained-{{rank}}", "w"))
"""
DEFAULTS = {
    "victim": "dist.get_world_size() - 1",
    "min_replicas": 1,
    "epochs": 2,
    "loader": "plain",
    "in_iteration": "pass",
    "after_epoch": "pass",
    "ends_epoch": "replica.does_proposal_await_epoch",
}
CAUSES = {"NameError": {"in_iteration": "example"}, "ZeroDivisionError": {"loader": "logged()"}}
AFTER_REJOIN = "is_victim and trained and trained[0][1] > 0"


def source(tmp_path, **changes):
    return script(tmp_path, SOURCE.format(**DEFAULTS | changes))


def trained_by(tmp_path, rank):
    return json.loads((tmp_path / f"trained-{rank}").read_text())


@pytest.mark.parametrize(
    ("cause", "ranks"),
    [
        ("NameError", 1),
        pytest.param("NameError", 2, marks=soak),
        pytest.param("ZeroDivisionError", 1, marks=soak),
        pytest.param("ZeroDivisionError", 2, marks=soak),
    ],
)
def test_it_trains_from_the_next_epoch_and_uses_up_no_restart(start, tmp_path, cause, ranks):
    job = start("--max-restarts=1", source(tmp_path, **CAUSES[cause]), ranks=ranks).wait()
    assert trained_by(tmp_path, ranks) == trained_by(tmp_path, 0)[-4:]
    assert len(list(tmp_path.glob(f"start-{ranks}-*"))) == 3
    (warning,) = [it for it in job.log.splitlines() if "is waiting for the start of the next" in it]
    assert cause in warning


def test_shared_generators_stay_in_sync_through_an_entry_in_mid_epoch(start, tmp_path):
    start(source(tmp_path, ends_epoch=AFTER_REJOIN)).wait()
    assert trained_by(tmp_path, 1) == trained_by(tmp_path, 0)[-5:]


@pytest.mark.parametrize("cause", [pytest.param("NameError", marks=soak), "ZeroDivisionError"])
def test_a_job_that_cannot_finish_the_epoch_without_it_fails_with_the_cause(start, tmp_path, cause):
    job = start(source(tmp_path, min_replicas=2, **CAUSES[cause]))
    assert job.agents[0].wait(DEADLINE_S) == 1, job.log
    assert any(
        cause in it and "too few groups remain to finish the epoch" in it
        for it in job.log.splitlines()
    )
    assert list(tmp_path.glob("everstep-final-*")), job.log


def test_groups_that_wait_for_it_after_the_epoch_continue_with_it(start, tmp_path):
    start(source(tmp_path, min_replicas=2, after_epoch="example", ends_epoch=AFTER_REJOIN)).wait()
    assert trained_by(tmp_path, 1) == trained_by(tmp_path, 0)[-4:]


@soak
def test_in_the_last_epoch_a_notification_says_why_it_is_out(start, tmp_path):
    path = source(tmp_path, epochs=1, ends_epoch='os.path.exists("end")', loader="logged()")
    job = start("--notify", "tee -a notified", path)
    notified = tmp_path / "notified"
    wait_until(lambda: notified.exists() and "cannot rejoin" in notified.read_text(), DEADLINE_S)
    (tmp_path / "end").touch()
    job.wait()
    assert "this is the last epoch: the loader raised ZeroDivisionError" in notified.read_text()


@soak
def test_an_outage_in_the_last_epoch_keeps_no_group_out(start, tmp_path):
    ends = f"{AFTER_REJOIN} or replica.does_proposal_await_epoch"
    start(source(tmp_path, epochs=1, loader="with_outage()", ends_epoch=ends)).wait()
    assert trained_by(tmp_path, 1) == trained_by(tmp_path, 0)[-1:]


@soak
def test_a_typo_on_rank_0_still_stops_a_job_with_one_epoch(start, tmp_path):
    (tmp_path / "killed").touch()
    ends = "(rank == 0 and i % 5 == 4 and typo) or replica.does_proposal_await_epoch"
    job = start(source(tmp_path, epochs=1, ends_epoch=ends))
    assert job.agents[0].wait(DEADLINE_S) == 93, job.log


@soak
def test_a_job_whose_rank_0_stays_out_says_why_and_fails_with_its_weights(start, tmp_path):
    ends = 'os.path.exists("end")'
    path = source(tmp_path, victim=0, epochs=1, ends_epoch=ends, **CAUSES["NameError"])
    job = start("--notify", "tee -a notified", path)
    notified = tmp_path / "notified"
    wait_until(lambda: notified.exists() and "cannot rejoin" in notified.read_text(), DEADLINE_S)
    (tmp_path / "end").touch()
    assert job.agents[0].wait(DEADLINE_S) == 1, job.log
    assert "this is the last epoch: its script raised NameError" in notified.read_text()
    assert list(tmp_path.glob("everstep-final-*")), job.log
