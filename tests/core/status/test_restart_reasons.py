"""The status of a job without replica groups says why it restarts, and on how many nodes it runs."""

import pytest
from msgspec.structs import replace

from everstep.core.losses import Loss
from everstep.core.node_reports import (
    LastWrite,
    MemoryReport,
    NodeReport,
    StoredReport,
)
from everstep.core.status.conditions import KINDS, Condition, ConditionKind
from everstep.core.status.explanation import of_job
from everstep.core.status.incidents import Reason
from tests.core.status.world import World


@pytest.mark.parametrize(
    ("reason", "nodes", "says"),
    [
        (Reason.FAILURE, 2, "a worker failed: OSError"),
        (Reason.RESTART, 2, "an operator restarted the workers"),
        (Reason.ROLLBACK, 2, "an operator rolled the job back to step 4"),
        (Reason.GROWTH, 4, "the job grew; resized from 2 to 4 nodes"),
        (Reason.REQUEST, 2, "the workers were restarted (a node asks for a round)"),
    ],
)
def test_each_restart_has_its_reason_and_only_a_failure_is_drawn_as_down(reason, nodes, says):
    world = World()
    world.launch(2)
    world.train()
    if reason is Reason.FAILURE:
        world.fail()
    elif reason in (Reason.RESTART, Reason.ROLLBACK):
        world.tracker.note_restart("", world.now, reason)
    world.launch(nodes, resumed_at=4, repeated=6, resumed_ranks=2)
    world.train()

    shown = world.shown
    is_failure = reason is Reason.FAILURE
    (incident,) = shown["incidents"]
    assert (incident["reason"], shown["failures"]) == (reason.value, is_failure)
    assert incident["text"].startswith(says)
    assert ("repeated after each failure: 6" in of_job(shown, "")) == is_failure
    drawn = {state for _, state in shown["groups"][0]["turns"]}
    assert ("restarting" in drawn, "planned restart" in drawn) == (is_failure, not is_failure)


def test_a_job_is_degraded_on_fewer_nodes_than_it_has_had_and_always_gives_both_sizes():
    world = World()
    headlines = []
    for nodes in (2, 4, 2):
        world.launch(nodes)
        world.train()
        headlines.append(world.shown["headline"])
        assert ("The job is healthy" in of_job(world.shown, "")) == (nodes == 4)
    assert headlines == ["RUNNING on 2 of 4 nodes", "RUNNING", "DEGRADED: 2 of 4 nodes"]


def test_the_time_before_the_first_step_is_never_drawn_as_running():
    world = World()
    world.launch(4)
    assert world.shown["headline"] == "STARTING"
    for _ in range(4):
        world.now += 20
        world.fail()
        assert world.shown["headline"] == "RESTARTING"
        world.launch(4)
        world.now += 100
        assert (world.shown["headline"], world.shown["groups"][0]["is_well"]) == ("RESTARTING", 0)
    # Its steps may be in child processes, where nobody sees them.
    world.now += 600
    assert (world.shown["headline"], world.shown["tone"]) == ("RUNNING", "dim")
    assert {state for _, state in world.shown["groups"][0]["turns"]} == {"starting", "restarting"}


@pytest.mark.parametrize("kind", list(ConditionKind))
def test_one_nodes_condition_degrades_the_job_until_there_is_proof_of_its_end(kind):
    world = World()
    world.launch(4)
    world.train()
    for link in (3, 2):
        world.report_memory(link, conditions=(Condition(kind, "this is why"),))
    world.report_memory(2)
    text = of_job(world.shown, "")
    assert "\nDEGRADED: " in text
    assert "\non gpu3: this is why" in text
    assert "healthy" not in text

    # That the node is lost shows nothing about the storage, or about the next save.
    world.launch(3)
    world.train()
    assert bool(world.shown["conditions"]) != KINDS[kind].clears_at_start
    world.report_memory(0, step=9, age_s=1.0)
    is_cleared = KINDS[kind].clears_at_start or KINDS[kind].clears_at_commit
    assert bool(world.shown["conditions"]) != is_cleared
    world.report_memory(0, step=9, stored=StoredReport(4, 9, 0, "/kept/9"), stored_age_s=1.0)
    assert world.shown["conditions"] == []


def test_a_spares_report_of_its_last_round_does_not_displace_the_jobs_at_a_new_lighthouse():
    world = World()
    world.launch(3, round_age_s=60.0)
    world.train()
    old = MemoryReport(step=0, round_age_s=600.0)
    world.registry.record_report(3, NodeReport(round="old", memory=old), world.now)
    world.report_memory(0, conditions=(Condition(ConditionKind.DIVERGED, "why"),))
    assert world.shown["headline"].startswith("DEGRADED: diverged")

    # Nor does the job wait for that node's last write.
    end = NodeReport(round="1", exit_code=0, has_last_write=True)
    for link in range(3):
        world.registry.record_report(link, end, world.now)
    done = LastWrite(node_id="gpu0", round="1", memory=None, is_over=True)
    world.registry.record_last_write(done, world.now)
    world.registry.record_report(3, replace(end, round="old"), world.now)
    assert world.registry.status(world.now + 3600)["why_not_stored"] == ""


def test_a_lighthouse_without_any_earlier_report_takes_the_result_of_the_last_write():
    world = World()
    world.registry.record_report(0, NodeReport(round="1", exit_code=0, has_last_write=True), 10.0)
    done = LastWrite(node_id="gpu0", round="1", memory=None, is_over=True)
    world.registry.record_last_write(done, 11.0)
    assert world.registry.status(3600.0)["why_not_stored"] == ""


def test_a_warning_is_not_followed_by_no_action_is_needed():
    world = World()
    world.launch(4, warnings=("the weights are no longer finite",))
    world.train()
    assert of_job(world.shown, "").endswith("but read the warnings above.")


def test_the_loss_is_that_of_one_node_and_follows_the_script_back_to_a_lower_step():
    world = World()
    world.launch(4)
    world.train()
    for link, loss in [(1, Loss(10, 2.0)), (0, Loss(10, 9.0)), (1, Loss(1, 3.0))]:
        world.report(link, losses=(loss, loss))
        assert world.shown["loss"] == (2.0 if loss.step == 10 else 3.0)
