"""What cannot work over the whole job is refused at once, with the other way."""

import pytest
import torch
import torch.distributed as dist
from torch.distributed import monitored_barrier, new_group

import everstep as es
from tests.support.kit.agents import script

SHARDS = """
import torch, torch.distributed as dist, everstep as es
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer


class Divided(torch.optim.SGD):
    def step(self):
        dist.all_gather_into_tensor(torch.empty(dist.get_world_size()), torch.ones(1))


def fsdp():
    es.Optimizer(manager, torch.optim.SGD(fully_shard(torch.nn.Linear(4, 4)).parameters()))


def zero():
    weights = torch.nn.Linear(4, 4).parameters()
    es.Optimizer(manager, ZeroRedundancyOptimizer(weights, torch.optim.SGD))


def muon():
    model = es.DistributedDataParallel(manager, torch.nn.Linear(4, 4))
    optimizer = es.Optimizer(manager, Divided(model.parameters()))
    for _ in manager.steps(1):
        model(torch.ones(4)).sum().backward()
        optimizer.step()


START
for attempt in (fsdp, zero, muon):
    try:
        attempt()
    except es.ConfigError as error:
        print(f"{attempt.__name__}: {error}\\n", end="")
"""
MAKE_DEFAULT = """
manager = es.Manager().start()
manager.leave_with_script()
manager.process_group.make_default()
"""


@pytest.fixture
def manager(own_environment):
    """The world of a script that is run by `python` alone."""
    started = es.init_process_group("gloo")
    yield started
    started.shutdown()


def test_enumerate_may_be_a_converted_scripts_only_loop(manager):
    step = trainer(manager)
    for _ in manager.enumerate("abc"):
        step()
    assert manager.current_step() == 3


def trainer(manager):
    model = es.DistributedDataParallel(manager, torch.nn.Linear(2, 1))
    optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters()))

    def step():
        optimizer.zero_grad()
        model(torch.ones(2)).backward()
        optimizer.step()

    return step


@pytest.mark.soak
@pytest.mark.parametrize(
    "way", ['manager = es.init_process_group("gloo")', MAKE_DEFAULT], ids=["world", "make_default"]
)
def test_state_that_is_sharded_over_the_groups_is_refused(start, tmp_path, way):
    (agent,) = start(script(tmp_path, SHARDS.replace("START", way))).wait().agents
    refusals = dict(line.split(": ", 1) for line in agent.stdout_path.read_text().splitlines())
    assert refusals.keys() == {"fsdp", "zero", "muon"}
    for text in refusals.values():
        assert "would be lost" in text
        assert "within each replica group" in text


def test_training_outside_of_the_loop_names_the_missing_line(manager):
    with pytest.raises(es.ConfigError, match=r"for epoch in manager.epochs\(start, stop\)"):
        trainer(manager)()


def test_a_loop_with_only_torchs_wrapper_names_the_missing_lines(manager):
    torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    with pytest.raises(es.ConfigError, match=r"es.DistributedDataParallel\(manager, model\)"):
        list(manager.epochs(2))


def test_loops_count_as_range_does_one_after_the_other_but_not_nested(manager):
    step = trainer(manager)
    assert [(step(), step(), it)[-1] for it in manager.steps(5, 8)] == [5, 6, 7]
    assert list(manager.epochs(torch.tensor(1), 3)) == [1, 2]
    with pytest.raises(es.ConfigError, match="is nested in another"):
        [step() for _ in manager.epochs(2) for _ in manager.steps(2)]


def test_a_script_that_only_evaluates_is_not_told_that_its_loop_got_no_batch(manager, caplog):
    trainer(manager)
    dist.destroy_process_group()
    assert "got no batch" not in caplog.text


def test_a_second_start_only_checks_its_numbers(manager):
    assert es.init_process_group() is manager
    dist.init_process_group("gloo", "env://", rank=0, world_size=1)
    with pytest.raises(es.ConfigError, match="world_size=8, but that is 1 in this job"):
        dist.init_process_group("gloo", rank=0, world_size=8)


def test_a_monitored_barrier_is_accepted_on_every_group_of_all_ranks(manager):
    monitored_barrier()
    dist.monitored_barrier(new_group(backend="gloo"), wait_all_ranks=True)


def test_torchs_functions_are_its_own_again_after_the_end(manager):
    with pytest.raises(es.ConfigError, match="can only have all ranks"):
        new_group([0, 1])
    manager.shutdown()
    with pytest.raises(ValueError, match="has not been initialized"):
        new_group([0, 1])


@pytest.mark.parametrize(
    ("arguments", "remedy"),
    [
        ({"backend": "mpi"}, "nccl"),
        ({"timeout": 60}, "timedelta"),
        ({"join": "run_along"}, "remove `join`"),
    ],
)
def test_a_wrong_argument_gets_its_remedy(arguments, remedy):
    with pytest.raises(es.ConfigError, match=remedy):
        es.init_process_group(**arguments)


def test_steps_begin_at_the_scripts_own_step_in_a_with_block_too():
    with es.Manager() as manager:
        step = trainer(manager)
        assert [(step(), it)[-1] for it in manager.steps(40, 42)] == [40, 41]
        with pytest.raises(es.ConfigError, match="has already joined the job at step 42"):
            manager.steps(50, 60)
