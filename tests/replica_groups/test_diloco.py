"""Groups that train alone between averages: as the papers' equations say, and through a kill and a rejoin."""

import pytest
import torch

import everstep as es
from tests.support.kit.job import Job, assert_nothing_lost, assert_same_bits
from tests.support.kit.worker.local_loops import (
    COMPARED_AT,
    KINDS,
    inner,
    learn,
    make_net,
    reference,
    wrap,
)

APART_MAX = 1e-6


@pytest.mark.parametrize("kind", KINDS)
def test_one_group_alone_follows_the_papers_equations(kind: str) -> None:
    net = make_net()
    optimizer = inner(net)
    with es.Manager() as manager:
        local = wrap(KINDS[kind], manager, net, optimizer)
        for batch in range(COMPARED_AT * KINDS[kind].interval):
            learn(net, optimizer, 0, batch)
            local.step()
        assert manager.current_step() == COMPARED_AT
    for own, expected in zip(
        net.parameters(), reference(KINDS[kind], 1)[0].parameters(), strict=True
    ):
        torch.testing.assert_close(own, expected)


def test_it_begins_with_the_weights_that_the_script_loads_after_it_has_made_it() -> None:
    with es.Manager() as manager:
        net = make_net()
        sgd = torch.optim.SGD(net.parameters(), lr=0.0)
        diloco = es.DiLoCo(manager, net, sgd, sync_every=1)
        trained = {name: torch.ones_like(value) for name, value in net.state_dict().items()}
        net.load_state_dict(trained)
        for batch in range(2):
            learn(net, sgd, 0, batch)
            diloco.step()
        torch.testing.assert_close(dict(net.state_dict()), trained)


@pytest.mark.soak
@pytest.mark.parametrize("kind", KINDS)
def test_groups_learn_what_one_process_computes_and_one_that_rejoins_agrees_again(
    kind: str,
) -> None:
    with Job(2) as job:
        job.start_all({0: {"loop": kind}, 1: {"loop": kind}})
        first = list(job.running.values())
        job.until_steps(first, 8)
        found = [
            record["apart"]
            for member in first
            for record in member.records
            if record["event"] == "compared"
        ]
        assert len(found) == 2
        assert max(found) < APART_MAX, found
        survivor, victim = first
        victim.process.kill()
        job.until_exited(victim)
        rejoined = job.start(1, loop=kind)
        job.until(lambda: rejoined.participants == 2, "they average together again")
        job.stop([survivor, rejoined])
        assert_nothing_lost([survivor])
        assert_same_bits(job.all)


def test_what_cannot_be_averaged_so_is_refused() -> None:
    with es.Manager() as manager:
        net = make_net()
        sgd = torch.optim.SGD(net.parameters(), lr=0.1)
        with pytest.raises(es.ConfigError, match="not a multiple of fragments=2"):
            es.DiLoCo(manager, net, sgd, sync_every=3, fragments=2)
        with pytest.raises(es.ConfigError, match="use fewer"):
            es.DiLoCo(manager, net, sgd, sync_every=10, fragments=10)
        with pytest.raises(es.ConfigError, match="belongs to none of the fragments"):
            es.DiLoCo(manager, net, sgd, sync_every=10, fragments=[net[0]])
        with pytest.raises(es.ConfigError, match="pass torch's module and optimizer"):
            es.DiLoCo(manager, es.DistributedDataParallel(manager, net), sgd, sync_every=10)


@pytest.mark.parametrize("fragments", [1, 2])
def test_the_last_parameter_may_have_no_elements(fragments: int) -> None:
    net = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
    net[1].empty = torch.nn.Parameter(torch.zeros(0))
    sgd = torch.optim.SGD(net.parameters(), lr=0.1)
    with es.Manager() as manager:
        diloco = es.DiLoCo(manager, net, sgd, sync_every=fragments, fragments=fragments)
        for _ in range(2):
            net(torch.ones(1, 2)).sum().backward()
            sgd.step()
            diloco.step()
        assert manager.current_step() == 2
