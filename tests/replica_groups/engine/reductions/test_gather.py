"""The members gather values of any length within a step, also while they die and rejoin."""

import pytest
import torch

from everstep.replica_groups.manager import engine_of
from tests.support.kit.groups import Processes, run_groups
from tests.support.kit.loop import wrap
from tests.support.kit.rejoins import with_a_rejoin


def gather_in_a_step(manager, model, optimizer, own):
    """Return the step's result, and the gathered values by the groups' names."""
    optimizer.zero_grad()
    model(torch.ones(2, 2)).sum().backward()
    values = engine_of(manager, "test").gather_bytes(own)
    return optimizer.step(), {member.replica_id: value for member, value in values.items()}


def test_every_member_gets_the_values_that_are_not_empty():
    values = [b"\0\xff\0", b"", b"long" * 1000]

    def script(manager, group):
        wrapped = wrap(manager, torch.nn.Linear(2, 1))
        return [gather_in_a_step(manager, *wrapped, own)[1] for own in (values[group], b"")]

    assert run_groups(3, script) == [[{"0": values[0], "2": values[2]}, {}]] * 3


def test_a_group_that_is_dead_or_catches_up_delivers_no_value():
    def loop(run):
        wrapped = wrap(run.manager, torch.nn.Linear(2, 1))
        while run.manager.current_step() < run.end:
            result, values = gather_in_a_step(run.manager, *wrapped, b"x" * (run.group + 1))
            if run.note(result):
                assert values == dict([("0", b"x"), ("1", b"xx")][: result.participants])

    survivor, rejoined = with_a_rejoin(loop)
    survivor.assert_lost_no_step()
    assert rejoined.catch_up_steps


def only_rank_0_has_values(manager, group):
    wrapped = wrap(manager, torch.nn.Linear(2, 1))
    own = b"x" * (group + 1) if torch.distributed.get_rank() == 0 else b""
    steps = [gather_in_a_step(manager, *wrapped, own) for _ in range(2)]
    return [values for result, values in steps if result]


@pytest.mark.soak
def test_a_rank_gathers_from_the_same_rank_of_the_other_groups():
    results = run_groups(2, only_rank_0_has_values, on=Processes(ranks=2, has_process_group=True))
    assert results == [[{"0": b"x", "1": b"xx"}] * 2, [{}] * 2] * 2
