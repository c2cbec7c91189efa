"""What belongs to one rank stays with it, and a job begins with all its ranks or not at all."""

import json

import pytest

from tests.replica_groups.converted_scripts.jobs import DEADLINE_S
from tests.support.kit.agents import script

soak = pytest.mark.soak

# Each iteration is a step. The rank of DEATHS[step] dies there, and the others go slowly meanwhile.
FRAME = """
import json, os, signal, time, types
import numpy, torch, torch.distributed as dist
import everstep as es

manager = es.init_process_group("gloo", min_replicas=1)
rank = dist.get_rank()
model = es.DistributedDataParallel(manager, torch.nn.Linear(2, 1))
optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01))
saved = torch.load("last.pt", weights_only=False) if os.path.exists("last.pt") else {{}}
{setup}
lost, deaths = 0, {deaths}
for step in manager.steps(10**9):
    optimizer.zero_grad()
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    is_whole = manager.num_participants() * int(os.environ["EVERSTEP_GROUP_SIZE"]) == dist.get_world_size()
    time.sleep(0 if is_whole else 0.2)
    progress["whole_steps"] += is_whole
    now = progress["whole_steps"] if is_whole else 0
{each_step}
    if deaths.get(now) == rank and not os.path.exists(f"died-{{now}}"):
        open(f"died-{{now}}", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
    if now == 30:
        break
json.dump({result}, open(f"result-{{rank}}", "w"))
"""
PROGRESS = 'progress = {"whole_steps": 0}\nmanager.register("progress", progress)\n'


def results_of(start, tmp_path, *, setup, each_step, result, deaths, **layout):
    indented = "".join(f"    {line}\n" for line in each_step.strip().splitlines())
    source = FRAME.format(setup=PROGRESS + setup, each_step=indented, result=result, deaths=deaths)
    job = start(script(tmp_path, source), **layout).wait()
    assert len(list(tmp_path.glob("died-*"))) == len(deaths), job.log
    paths = sorted(tmp_path.glob("result-*"))
    in_order = "\n".join(sorted(it for it in job.log.splitlines() if it[:4].isdecimal()))
    return [json.loads(path.read_text()) for path in paths], in_order


RECORDS = {
    "dict": 'record = saved.get("record", {"best": 0.0})\nmanager.register("record", record)',
    "new key": 'record = saved.get("record", {})\nmanager.register("record", record)',
    "tensor": (
        'record = saved.get("record", {"best": torch.zeros(())})\nmanager.register("record", record)'
    ),
    "object": (
        'record = saved.get("record", {"best": 0.0})\n'
        'manager.register_state_dict_fn("record", record.update, record.copy)'
    ),
}


@pytest.mark.parametrize(
    ("kind", "ranks"),
    [("dict", 1), *(pytest.param(it, 1 + n % 2, marks=soak) for n, it in enumerate(RECORDS, 1))],
)
def test_rank_0_keeps_its_best_score_although_another_rank_has_rejoined_before(
    start, tmp_path, kind, ranks
):
    each_step = """
if rank == 0 and now in (3, 20):
    record["best"] = record.get("best", 0) + now
    torch.save({"record": record}, "last.pt")
"""
    results, log = results_of(
        start,
        tmp_path,
        setup=RECORDS[kind],
        each_step=each_step,
        result='float(record.get("best", 0))',
        deaths={10: ranks, 20: 0},
        ranks=ranks,
    )
    assert results[0] == 23
    assert log.count("only some ranks change the entry 'best' of 'record'") == 1
    assert log.index("the entry 'best'") < log.index("died")
    assert "whole_steps" not in log


FIRST_SCORE = """
if rank == 0 and now == 10:
    record["best"] = 9.0
    torch.save({"record": record}, "last.pt")
"""


@soak
@pytest.mark.parametrize("kind", ["dict", "object"])
def test_rank_0_keeps_a_first_score_that_no_other_rank_has_compared(start, tmp_path, kind):
    results, _ = results_of(
        start,
        tmp_path,
        setup=RECORDS[kind],
        each_step=FIRST_SCORE,
        result='record["best"]',
        deaths={10: 0},
    )
    assert results == [9, 0]


@soak
def test_a_checkpoint_that_replaces_such_a_score_is_named(start, tmp_path):
    setup = """
record = saved["record"] if saved and rank == 0 else {"best": 0.0}
manager.register("record", record)
while saved and not os.path.exists("all-died"):
    time.sleep(0.05)
es.Checkpointer(manager, "checkpoints", every_steps=5)
"""
    dies_alone = """
if os.path.exists("checkpoints/step-15/.metadata") and not os.path.exists("all-died"):
    open("all-died", "w").close()
    os.kill(os.getpid(), signal.SIGKILL)
"""
    results, log = results_of(
        start,
        tmp_path,
        setup=setup,
        each_step=FIRST_SCORE + dies_alone,
        result='record["best"]',
        deaths={10: 0},
    )
    assert results == [0, 0]
    assert log.count("saved by group 1, which had never changed the entry 'best'") == 1


@soak
@pytest.mark.parametrize("ranks", [1, 2])
def test_an_average_that_only_rank_0_registers_stays_with_it(start, tmp_path, ranks):
    setup = """
if rank == 0:
    average = torch.nn.Linear(2, 1).requires_grad_(False)
    average.bias.fill_(saved.get("updates", 0))
    manager.register("average", average)
"""
    each_step = """
if rank == 0 and 0 < now <= 20:
    average.bias += 1
    torch.save({"updates": average.bias.item()}, "last.pt")
"""
    results, log = results_of(
        start,
        tmp_path,
        setup=setup,
        each_step=each_step,
        result="rank == 0 and average.bias.item()",
        deaths={10: 0, 22: ranks},
        ranks=ranks,
    )
    assert results[0] == 20
    assert "only some ranks register 'average'" in log
    assert "is not registered" not in log


@soak
def test_what_all_ranks_have_in_common_comes_from_a_peer(start, tmp_path):
    setup = """
is_replacement = bool(saved)
# The patience has come back to its first value, and the seed is that of rank 0's first start.
shared = {"patience": 2 * is_replacement, "seed": os.getpid(), "dropped": 1, "loss": 0.0}
manager.register("shared", shared)
"""
    each_step = """
if now in (2, 3):
    shared["patience"] = int(now == 2)
    shared.pop("dropped", None)
    torch.save({"is_saved": True}, f"last.pt.{rank}")
    os.replace(f"last.pt.{rank}", "last.pt")
shared["loss"] += 1 + rank
"""
    (first, second), log = results_of(
        start, tmp_path, setup=setup, each_step=each_step, result="shared", deaths={10: 1, 20: 0}
    )
    assert first.keys() == second.keys() == {"patience", "seed", "loss"}
    assert (first["patience"], second["patience"], first["seed"]) == (0, 0, second["seed"])
    assert first["loss"] > 20
    assert log.count("the entry") == log.count("'loss' of 'shared' differs between the ranks") == 1


@pytest.mark.parametrize(
    ("odd_line", "told"),
    [
        ("net = torch.nn.Linear(3, 1)", "model.weight"),
        pytest.param('net.register_buffer("extra", torch.ones(1))', "extra", marks=soak),
        pytest.param('state["table"] = torch.ones(2, 9)', "table", marks=soak),
    ],
)
@pytest.mark.parametrize("steps", [10**9, pytest.param(2, marks=soak)])
def test_a_job_whose_ranks_disagree_at_its_start_ends_as_a_whole(
    start, tmp_path, odd_line, told, steps
):
    source = f"""
import torch
import everstep as es

manager = es.init_process_group("gloo")
net, state = torch.nn.Linear(2, 1), dict(table=torch.ones(2, 2))
if manager.rank == 1:
    {odd_line}
model = es.DistributedDataParallel(manager, net)
optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01))
manager.register("state", state)
for _ in manager.steps({steps}):
    optimizer.zero_grad()
    model(torch.ones(net.in_features)).sum().backward()
    optimizer.step()
"""
    job = start(script(tmp_path, source))
    assert job.agents[0].wait(DEADLINE_S) == 90, job.log
    last_line = next(it for it in reversed(job.log.splitlines()) if " ERROR " in it)
    assert "cannot start with all its ranks" in job.log
    assert told in last_line


@soak
def test_a_state_function_that_raises_for_a_while_is_named_and_its_state_stays_the_jobs(
    start, tmp_path
):
    setup = """
counter = {"updates": 0}

def read_counter():
    if rank == 1 and 6 <= progress["whole_steps"] < 18:
        raise OSError("the disk is offline")
    return dict(counter)

manager.register_state_dict_fn("counter", counter.update, read_counter)
"""
    results, log = results_of(
        start,
        tmp_path,
        setup=setup,
        each_step='counter["updates"] += 1',
        result='counter["updates"] - step',
        deaths={20: 0},
    )
    assert results == [1, 1]
    assert log.count("the state of 'counter' cannot be read") == 1
    assert "OSError: the disk is offline" in log
    assert "only some ranks change" not in log
