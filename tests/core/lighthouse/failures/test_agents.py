"""What a node says of its workers on each link, what is kept of workers, and when a silent member is asked about."""

import msgspec
import pytest

from everstep.core.events import Publish
from everstep.core.failure_detector import FailureDetector, SilenceWarning, Suspicion
from everstep.core.lighthouse.lighthouse import LighthouseMachine, LinkMessage
from everstep.core.lighthouse.state.job_config import JobConfig
from everstep.core.lighthouse.state.worker_registry import KEPT_MAX, WorkerRegistry
from everstep.core.messages import Close, Effect
from everstep.core.rendezvous.node import ENDED_KEPT_MAX, NodeMachine
from everstep.core.rendezvous.node_messages import NodeHello, NodeSpec, WorkerEnded, WorkersRunning
from everstep.core.status.group_tracker import GroupTracker
from everstep.core.types import WORKERS_MAX, Cause, MemberId
from tests.core.agent_stage import AgentStage

A = MemberId("a", 1)


def node() -> NodeMachine:
    return NodeMachine("g", NodeSpec(node_id="n", nonce="n"))


def test_a_node_says_on_each_link_which_workers_run_and_which_have_ended() -> None:
    machine = node()
    machine.worker_started("w1")
    machine.worker_started("w2")
    report = WorkerEnded("w1", "SIGKILL")
    assert machine.worker_ended(report) == [report]
    for _ in range(2):
        hello, *rest = machine.link_up()
        assert isinstance(hello, NodeHello)
        assert rest == [report, WorkersRunning(("w2",))]


def test_a_node_says_nothing_of_a_worker_that_it_did_not_start_or_that_has_ended() -> None:
    machine = node()
    machine.worker_started("w1")
    assert machine.worker_ended(WorkerEnded("w2")) == []
    assert machine.worker_ended(WorkerEnded("w1")) != []
    assert machine.worker_ended(WorkerEnded("w1")) == []


def test_a_node_keeps_a_bounded_number_of_ends() -> None:
    machine = node()
    for n in range(2 * ENDED_KEPT_MAX):
        machine.worker_started(f"w{n}")
        machine.worker_ended(WorkerEnded(f"w{n}"))
    said = [message.worker for message in machine.link_up() if isinstance(message, WorkerEnded)]
    assert said == [f"w{n}" for n in range(ENDED_KEPT_MAX, 2 * ENDED_KEPT_MAX)]


def test_the_lighthouse_keeps_a_bounded_number_of_ends_and_kill_orders() -> None:
    registry = WorkerRegistry()
    for n in range(KEPT_MAX + 10):
        registry.mark_to_kill([f"c{n}"], "h")
        assert registry.record_exit(f"w{n}", "SIGKILL")
    assert registry.why_ended(["w0"]) == ""
    assert registry.why_ended([f"w{KEPT_MAX + 9}"]) == "SIGKILL"
    assert registry.marked_to_kill(["c0", f"c{KEPT_MAX + 9}"], "h") == [f"c{KEPT_MAX + 9}"]


def test_a_worker_whose_agent_is_back_on_another_link_outlives_the_end_of_the_first() -> None:
    registry = WorkerRegistry()
    registry.runs(1, ("w",))
    registry.runs(2, ("w",))
    registry.on_agent_disconnected(1)
    assert registry.agent_of["w"] == 2


@pytest.mark.parametrize(
    "said",
    [
        WorkersRunning(tuple(f"w{n}" for n in range(WORKERS_MAX + 1))),
        WorkersRunning(("w" * 201,)),
        WorkerEnded("w" * 201),
    ],
    ids=["workers", "name", "name of one that ended"],
)
def test_an_agent_beyond_the_bounds_loses_its_link(said: WorkersRunning | WorkerEnded) -> None:
    machine = LighthouseMachine(JobConfig(job_id="job", record_id="lh", history="h"))
    machine.start(0.0)
    effects = machine.receive(LinkMessage(7, said), 0.0)
    assert [effect.link for effect in effects if isinstance(effect, Close)] == [7]


def detector() -> FailureDetector[MemberId]:
    found: FailureDetector[MemberId] = FailureDetector(
        heartbeat_timeout_s=2.0, link_grace_s=0.02, ask_before_s=0.25
    )
    found.watch(A, 0.0)
    return found


def test_silence_is_a_warning_first_and_a_suspicion_at_the_timeout() -> None:
    watched = detector()
    assert watched.next_deadline() == 1.75
    assert watched.expire(1.75) == [SilenceWarning(A)]
    assert watched.is_overdue(A)
    assert watched.next_deadline() == 2.0
    assert watched.expire(2.0) == [Suspicion(A, Cause.SILENT, "no heartbeat received for 2 s")]
    assert not watched.is_overdue(A)


def test_a_message_clears_a_silence_warning() -> None:
    watched = detector()
    watched.expire(1.75)
    watched.record_contact(A, 1.8)
    assert not watched.is_overdue(A)
    assert watched.expire(2.1) == []
    assert watched.expire(3.55) == [SilenceWarning(A)]


def test_a_link_that_closes_needs_no_warning() -> None:
    watched = detector()
    watched.link_closed(A, "gone", 1.0)
    assert watched.expire(1.02) == [Suspicion(A, Cause.LINK_CLOSED, "gone")]


class _Told(AgentStage):
    """What people are told."""

    def __init__(self) -> None:
        super().__init__()
        self.tracker = GroupTracker()

    def _lighthouse_did(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Publish):
                self.tracker.record_event(msgspec.structs.replace(effect.event, at=self.now))
        super()._lighthouse_did(effects)


@pytest.mark.parametrize("after", ["wait 12", "start c'\nwait 5"])
def test_a_failure_while_no_lighthouse_led_is_told_by_the_next_as_the_agent_saw_it(
    after: str,
) -> None:
    stage = _Told()
    script = f"""
        groups 3\nagents a b c\nlighthouse start\nstart a b c\nbuild a b c\nrecover b c\nstep a b c
        lighthouse crash\nkill c\nlighthouse start\nconnect a b\nagents a b c\nfailed c SIGKILL\n{after}
    """
    for line in script.strip().splitlines():
        print(stage.run(line))
    (incident,) = stage.tracker.incidents
    group = stage.tracker.groups["c"]
    assert incident.sentence.startswith("group c failed: SIGKILL; others continue")
    assert (group.failure, group.restarts) == ("SIGKILL", 1)
