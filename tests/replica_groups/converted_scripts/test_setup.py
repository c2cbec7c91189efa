"""The collectives before the loop, among groups that are threads of this process."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

import everstep as es
from everstep.replica_groups.engine.setup.record import END
from everstep.replica_groups.engine.setup.setup_collectives import SetupCollectives
from everstep.replica_groups.manager import engine_of
from tests.support.waiting import wait_until

DEADLINE_S = 60.0


class Group:
    """The first one that is made is the host."""

    def __init__(self, manager):
        self.manager = manager
        engine = engine_of(manager)
        session = manager._engine.participant.session
        self.setup = SetupCollectives(session.runtime, None, engine.job_ranks)
        self.setup.start(session.at_end)
        wait_until(lambda: session.runtime.view().setup_host.address, DEADLINE_S)

    def sum(self, *values):
        tensor = torch.tensor(values)
        self.setup.reduce(tensor, "sum", "all_reduce")
        return tensor.tolist()

    def end(self):
        self.setup.reduce(torch.zeros(END.shape, dtype=torch.int64), END.op, END.name)

    def barrier(self):
        self.setup.reduce(torch.zeros(1), "sum", "barrier")


@pytest.fixture
def group():
    """Start one of two groups."""
    with contextlib.ExitStack() as stack:
        lighthouse = stack.enter_context(
            es.Lighthouse.in_thread(es.LighthouseSettings(bind="127.0.0.1", port=0))
        )

        def start(number):
            manager = es.Manager(
                lighthouse=lighthouse.url,
                replica_group_id=number,
                replica_groups=2,
                drain_on_sigterm=False,
            )
            return Group(stack.enter_context(manager))

        yield start


def together(*calls):
    pool = ThreadPoolExecutor(len(calls))
    futures = [pool.submit(call) for call in calls]
    pool.shutdown(wait=False)
    return [future.result(DEADLINE_S) for future in futures]


def test_the_results_outlive_their_host(group):
    host, other = group(0), group(1)
    assert together(lambda: host.sum(1, 0), lambda: other.sum(2, 256)) == [[3, 256]] * 2
    host.manager.shutdown()
    again = group(0)
    assert again.sum(70, 70) == [3, 256]
    assert together(lambda: again.sum(0.5), lambda: other.sum(-2.0)) == [[-1.5]] * 2


def test_a_group_may_skip_a_barrier(group):
    prepared, waiting = group(0), group(1)
    assert (
        together(lambda: prepared.sum(1), lambda: waiting.barrier() or waiting.sum(2)) == [[3]] * 2
    )


def test_different_collectives_are_named(group):
    one, other = group(0), group(1)
    with pytest.raises(es.ConfigError, match=r"1 at all_reduce \(int64 \[2\]\)"):
        together(lambda: one.sum(1), lambda: other.sum(1, 2))


def test_a_late_group_is_told_of_collectives_that_the_start_did_not_have(group, caplog):
    host, other = group(0), group(1)
    together(lambda: host.sum(1), lambda: other.sum(2))
    together(host.end, other.end)
    other.manager.shutdown()
    late = group(1)
    late.barrier()
    assert late.sum(5, 5) == [5, 5]
    assert "did not call at the job's start" in caplog.text
    assert late.sum(9) == [3]
