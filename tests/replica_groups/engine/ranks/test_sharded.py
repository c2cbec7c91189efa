"""A model that is spread over the ranks of a group: as torch's own HSDP, and with groups that die and come back."""

import itertools
import signal
from pathlib import Path

import pytest
import torch
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial, Replicate

import everstep as es
from everstep.replica_groups.engine.ranks.inner_parallelism import (
    parameters_in_order,
    redistribute_gradient,
)
from tests.replica_groups.recovery.meshes import mesh  # noqa: F401 - a fixture
from tests.support.kit.job import Job, Running, assert_nothing_lost, assert_ranks_agree
from tests.support.kit.worker.sharded_loops import KINDS

APART_MAX = 1e-6  # after three steps of 1e-2; sums in another order round differently
QUICK = ["fsdp2 with everything"]
SLOW = [kind for kind in KINDS if kind not in QUICK]
KILLS = list(itertools.product(KINDS, ("forward", "backward"), (0, 1)))


@pytest.mark.soak(release=True)
@pytest.mark.parametrize("kinds", [QUICK, pytest.param(SLOW, marks=pytest.mark.soak)], ids=",".join)
def test_a_sharded_model_learns_what_torch_alone_learns_on_the_same_ranks(
    kinds: list[str], tmp_path: Path
) -> None:
    with Job(2, ranks=2) as job:
        job.start_teams(loop=f"compare:{','.join(kinds)}", forward_file=str(tmp_path / "world"))
        members = job.everyone()
        for kind in kinds:
            until_compared(job, kind)
        job.until(lambda: all(member.has_ended for member in members), "all end")
        for member in members:
            found = compared(member)
            assert list(found) == kinds, job.describe()
            assert max(found.values()) < APART_MAX, found


def until_compared(job: Job, kind: str) -> None:
    """Each has its own deadline, however many there are."""
    job.until(
        lambda: all(kind in compared(member) for member in job.everyone()), f"{kind} is compared"
    )


def compared(member: Running) -> dict[str, float]:
    return {
        record["kind"]: record["apart"]
        for record in member.records
        if record["event"] == "compared"
    }


@pytest.mark.parametrize(
    ("kind", "point", "rank"),
    [
        kill if kill == ("fsdp2", "backward", 1) else pytest.param(*kill, marks=pytest.mark.soak)
        for kill in KILLS
    ],
)
def test_a_group_that_comes_back_has_the_same_bits_shard_by_shard(
    kind: str, point: str, rank: int, tmp_path: Path
) -> None:
    with Job(2, ranks=2) as job:
        for group in range(2):
            plans = {rank: {"die_in": point, "at_step": 5}} if group == 1 else {}
            job.start_team(group, plans, loop=kind, forward_file=str(tmp_path / str(group)))
        survivors = job.team[0]
        job.until_team_fails(1)
        assert job.team[1][rank].process.exitcode == -signal.SIGKILL
        team = job.start_team(1, loop=kind, forward_file=str(tmp_path / "again"))
        job.until(
            lambda: all(member.participants == 2 for member in team), "they train together again"
        )
        job.stop([*survivors, *team])
        assert_nothing_lost(survivors)
        assert_ranks_agree(job)
        assert survivors[0].steps[-1]["lineage"] == team[0].steps[-1]["lineage"]


@pytest.mark.soak
def test_pipeline_stages_learn_as_the_whole_model_in_one_process(tmp_path: Path) -> None:
    with Job(2, ranks=2) as job:
        for group in range(2):
            job.start_team(group, loop="pipeline", forward_file=str(tmp_path / str(group)))
        members = job.everyone()
        job.until(lambda: all(member.has_ended for member in members), "all are compared")
        found = [
            record["apart"]
            for member in members
            for record in member.records
            if record["event"] == "compared"
        ]
        assert len(found) == 4, job.describe()
        assert max(found) < APART_MAX


@pytest.mark.soak
def test_a_checkpoint_of_two_groups_of_two_ranks_resumes_as_three_groups_of_one(
    tmp_path: Path,
) -> None:
    found = {}
    for groups, ranks, when in ((2, 2, "saved"), (3, 1, "loaded")):
        with Job(groups, ranks=ranks) as job:
            for group in range(groups):
                place = str(tmp_path / f"{groups} {group}")
                job.start_team(group, loop=f"checkpoint:{tmp_path / 'folder'}", forward_file=place)
            members = job.everyone()
            job.until(lambda: all(member.has_ended for member in job.all), "all have trained")
            records = [
                record for member in members for record in member.records if record["event"] == when
            ]
            assert len(records) == groups * ranks, job.describe()
            found[when] = [(record["digest"], record["at"]) for record in records]
    assert all(each == found["saved"][0] for each in found["saved"] + found["loaded"])


def test_what_is_sharded_too_late_or_has_no_values_is_refused_with_the_remedy(
    mesh: DeviceMesh,  # noqa: F811
) -> None:
    with es.Manager(group_rank=0, group_size=1) as manager:
        net = torch.nn.Linear(4, 4)
        model = es.DistributedDataParallel(manager, net)
        fully_shard(net, mesh=mesh["replicate"])
        with pytest.raises(es.ConfigError, match="shard the module first"):
            model(torch.ones(2, 4))
        with pytest.raises(es.ConfigError, match="to_empty"):
            es.DistributedDataParallel(manager, torch.nn.Linear(4, 4, device="meta"), name="other")


def test_the_outermost_modules_gradients_are_awaited_last(mesh: DeviceMesh) -> None:  # noqa: F811
    """FSDP2 has them when the backward pass ends; others must not wait for an output layer among them."""
    net = torch.nn.Sequential(*(torch.nn.Linear(4, 4, bias=False) for _ in range(4)))
    for layer in (net[1], net[2]):
        fully_shard(layer, mesh=mesh["replicate"])
    fully_shard(net, mesh=mesh["replicate"])
    ordered = parameters_in_order(net)
    assert [id(p) for p in ordered] == [id(net[index].weight) for index in (0, 3, 1, 2)]


def test_a_term_of_a_gradients_sum_becomes_the_sum(mesh: DeviceMesh) -> None:  # noqa: F811
    """As tensor parallelism leaves them at layers that every rank holds."""
    alone = mesh["replicate"]
    weight = torch.nn.Parameter(DTensor.from_local(torch.ones(4), alone, [Replicate()]))
    weight.grad = DTensor.from_local(torch.ones(4), alone, [Partial()])
    redistribute_gradient(weight)
    assert isinstance(weight.grad, DTensor)
    assert weight.grad.placements == (Replicate(),)
