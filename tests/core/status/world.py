"""A job without replica groups, whose events and reports a test gives."""

from msgspec.structs import replace

from everstep.core.events import EventKind, JobEvent
from everstep.core.node_reports import AttemptReport, Launched, MemoryReport, NodeReport
from everstep.core.rendezvous.node_messages import NodeSpec
from everstep.core.status.group_tracker import GroupTracker
from everstep.core.status.node_registry import NodeRegistry
from everstep.core.status.summary import summary
from everstep.core.status.training_stats import TrainingStats
from tests.core.status.statuses import job

LAUNCHED = Launched(script="train.py", command=("everstep run train.py",), started_at=1.0)


class World:
    """A job with --nnodes 1:4."""

    def __init__(self):
        self.tracker = GroupTracker()
        self.registry = NodeRegistry()
        self.now = 10.0
        self.round = 0
        for link in range(4):
            spec = NodeSpec(node_id=f"gpu{link}", nonce="n", max_nodes=4, launched=LAUNCHED)
            self.registry.add_node(link, "", spec)

    def event(self, kind, **fields):
        self.tracker.record_event(JobEvent(kind=kind, at=self.now, **fields))

    def launch(self, nodes, **resume):
        if self.round:
            self.report(ended_s=self.now - self.launched_at)
            self.event(EventKind.RENDEZVOUS_DISSOLVED, evidence="a node asks for a round")
        self.now += 1
        self.round += 1
        self.nodes, self.launched_at, self.steps = nodes, self.now, 0
        self.event(EventKind.RENDEZVOUS_COMPLETED, round=str(self.round), member_count=nodes)
        self.memory = MemoryReport(generation=2 * self.round, step=1, ranks=nodes, **resume)
        for link in range(nodes):
            self.report_memory(link)

    def report_memory(self, link, **fields):
        report = NodeReport(round=str(self.round), memory=replace(self.memory, **fields))
        self.registry.record_report(link, report, self.now)

    def report(self, link=0, **fields):
        age_s = self.now - self.launched_at
        times = {"age_s": age_s, "first_step_s": 1.0, "last_step_s": float(self.steps)}
        attempt = AttemptReport(
            round=str(self.round), steps=self.steps, step=self.steps, nodes=self.nodes, **times
        )
        attempts = (replace(attempt, **fields),)
        report = NodeReport(round=attempt.round, steps=self.steps, attempts=attempts)
        self.registry.record_report(link, report, self.now)

    def train(self, steps=10):
        for _ in range(steps):
            self.now += 1
            self.steps += 1
            self.report()

    def fail(self):
        self.event(EventKind.GROUP_FAILED, evidence="OSError", action="again", is_restarted=True)

    @property
    def shown(self):
        status = job(
            pace=TrainingStats().status(0.0),
            expected_groups=0,
            agents=self.registry.status(self.now),
            rendezvous={"": {"size": self.nodes, "stage": "complete", "nodes": 4, "closed": None}},
        )
        return summary("night", status, self.tracker, self.now)
