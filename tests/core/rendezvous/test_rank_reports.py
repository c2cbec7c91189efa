"""What becomes of a monitor's reports: their bounds, at the node and at the lighthouse."""

from everstep.core.hangs.stacks import cut
from everstep.core.rendezvous.node import REPORTS_KEPT_MAX, NodeMachine
from everstep.core.rendezvous.node_messages import (
    NodeSpec,
    NodeWelcome,
    RankHealth,
    RankReport,
    WorkersFailed,
)
from everstep.core.rendezvous.rank_reports import event_of
from everstep.core.rendezvous.rendezvous_nodes import STACKS_CHARS_MAX, WAITING_MAX

SPEC = NodeSpec(node_id="n", nonce="n")
HUNG = RankReport(health=RankHealth.HUNG, rank="rank 3", detail="it hangs")
STACKS = """Thread 0x1 (most recent call first):
  File "pin_memory.py", line 1 in idle
Current thread 0x2 (most recent call first):
  File "train.py", line 2 in slow_layer
  File "train.py", line 9 in <module>
"""


def test_a_node_keeps_the_newest_reports_for_a_lighthouse_that_is_down_and_says_them_once() -> None:
    node = NodeMachine("g", SPEC)
    node.link_up()
    for n in range(REPORTS_KEPT_MAX + 5):
        assert node.report(RankReport(health=RankHealth.HUNG, rank=f"rank {n}", detail="")) == []
    said = node.receive(NodeWelcome("life", 1.0))
    assert [m.rank for m in said if isinstance(m, RankReport)] == [
        f"rank {n}" for n in range(5, REPORTS_KEPT_MAX + 5)
    ]
    node.link_down()
    node.link_up()
    assert node.receive(NodeWelcome("life", 1.0)) == []


def test_a_node_tells_the_next_lighthouse_of_a_failure_that_none_has_heard_of() -> None:
    node, failed = (
        NodeMachine("g", SPEC),
        WorkersFailed(group="g", what="group g died", then="restart 1 of 9"),
    )
    node.report(failed)
    node.link_up()
    assert node.receive(NodeWelcome("life", 1.0)) == [failed]


def test_a_report_of_any_size_becomes_an_event_within_bounds() -> None:
    long = "x" * 1_000_000
    report = RankReport(
        health=RankHealth.HUNG,
        rank=long,
        detail=long,
        section=long,
        culprit=long,
        waiting=(long,) * 100,
        stacks=long,
    )
    event = event_of(report, "n", "g").event
    assert len(event.stacks) == STACKS_CHARS_MAX
    assert len(event.waiting) == WAITING_MAX
    assert (
        sum(len(text) for text in (event.rank, event.evidence, event.section, event.culprit)) < 2000
    )


def test_stacks_that_are_cut_begin_with_what_the_main_thread_does() -> None:
    assert cut(STACKS, 1000) == STACKS
    many = (
        STACKS.replace("  File", '  File "deep.py", line 1 in f\n' * 50 + "  File", 1)
        + "\nProcess 7, a child of it:\n"
    )
    shown = cut(many, 120)
    assert shown.startswith("Current thread")
    assert "in slow_layer" in shown
    assert len(shown) <= 120
