"""`everstep nodes exclude` is refused if the job would not survive it, and then sends no order."""

import pytest
from msgspec.structs import replace

from everstep.core.node_reports import AttemptReport, MemoryReport, NodeReport, OrderKind
from everstep.core.rendezvous.node_messages import NodeSpec
from everstep.core.status.conditions import Condition, ConditionKind
from everstep.lighthouse.exclusion import exclude_node
from everstep.lighthouse.orders import Orders
from tests.core.status.world import LAUNCHED

STORED = MemoryReport(step=5, has_directory=True)
UNSTORED = MemoryReport(step=5)
NO_REPLICA = replace(UNSTORED, conditions=(Condition(ConditionKind.REPLICA_MISSING, "why"),))


class Job:
    """The machines gpu0, gpu1 and so on, with the spares last. With `needs` groups for a step, each is a group."""

    def __init__(self, size=2, spares=0, least=None, memory=None, needs=None, steps=5, **launched):
        self.sent = []
        self._orders = Orders(lambda order, links: self.sent.append((order.kind, *links)))
        self._needs = needs
        registry = self._orders.registry
        for link in range(size + spares):
            spec = NodeSpec(
                node_id=f"gpu{link}",
                nonce=str(link),
                min_nodes=least or size,
                is_of_replica_group=needs is not None,
                launched=replace(LAUNCHED, **launched),
            )
            registry.add_node(link, str(link) if needs else "", spec)
        attempts = (AttemptReport(round="1", steps=steps),)
        registry.record_report(0, NodeReport(round="1", steps=steps, attempts=attempts), 0.0)
        registry.record_report(0, NodeReport(round="1", memory=memory), 0.0)
        spare_ids = [f"gpu{link}" for link in range(size, size + spares)]
        rows = [{"replica_id": str(n), "connected": True, "holds_state": True} for n in range(size)]
        self._status = {
            "agents": registry.status(0.0),
            "rendezvous": {"": {"size": size, "kept_size": 0, "spares": spare_ids}},
            "members": rows if needs else [],
            "excluded_nodes": {},
        }

    def exclude(self, machine):
        return exclude_node(machine, self._status, self._orders, self._needs or 1)


@pytest.mark.parametrize(
    ("job", "why"),
    [
        ({}, "has no spare, and --nnodes allows no fewer"),
        ({"size": 1, "spares": 0}, "has no spare"),
        ({"least": 1, "memory": STORED}, "fit no other size without resizable=True"),
        ({"least": 1, "memory": UNSTORED}, "fit no other size without resizable=True"),
        ({"spares": 1, "has_only_lighthouse": True}, "can move only with --failover"),
        ({"size": 1, "spares": 1, "memory": UNSTORED}, "only copy"),
        ({"spares": 1, "memory": NO_REPLICA}, "only copy"),
        ({"spares": 1, "memory": UNSTORED, "steps": 0}, "only copy"),
        (
            {"size": 1, "spares": 1, "needs": 1},
            "no group on another node has the job's state",
        ),
        ({"needs": 2}, "need 2 groups, and it has no spare"),
    ],
)
def test_an_exclusion_that_the_job_would_not_survive_is_refused(job, why):
    job = Job(**job)
    with pytest.raises(LookupError, match=why):
        job.exclude("gpu0")
    assert job.sent == []


@pytest.mark.parametrize(
    "job",
    [
        {"spares": 1, "memory": STORED},
        {"spares": 1, "memory": UNSTORED},
        {"size": 1, "spares": 1, "memory": STORED},
        {"least": 1, "memory": replace(UNSTORED, is_resizable=True)},
        {"needs": 1},
        {"spares": 1, "needs": 2},
    ],
)
def test_with_a_spare_or_a_way_to_shrink_only_that_node_gets_an_order(job):
    job = Job(**job)
    assert job.exclude("gpu0").startswith("node gpu0 is excluded")
    assert job.sent == [(OrderKind.EXCLUDE, 0)]


def test_the_other_workers_of_a_plain_script_restart_before_they_can_fail():
    job = Job(spares=1)
    job.exclude("gpu0")
    assert job.sent == [(OrderKind.RESTART, 1), (OrderKind.EXCLUDE, 0)]


def test_a_spare_leaves_without_a_restart():
    job = Job(spares=1)
    assert "it is a spare" in job.exclude("gpu2")
    assert job.sent == [(OrderKind.EXCLUDE, 2)]


@pytest.mark.parametrize(
    ("job", "second", "why"),
    [
        ({"spares": 1, "memory": STORED}, "gpu0", "excluded already"),
        ({"spares": 1, "memory": STORED}, "gpu1", "has no spare"),
        ({"spares": 1, "memory": STORED}, "gpu2", "about to replace a node"),
        ({"spares": 2, "memory": UNSTORED}, "gpu1", "only copy"),
        ({"spares": 2, "needs": 1}, "gpu1", "no group on another node"),
        ({"spares": 1}, "gpu7", "no node 'gpu7' runs workers of this job; its nodes: gpu1, gpu2"),
    ],
)
def test_a_node_that_is_still_leaving_does_not_count_for_the_next_exclusion(job, second, why):
    job = Job(**job)
    job.exclude("gpu0")
    with pytest.raises(LookupError, match=why):
        job.exclude(second)
