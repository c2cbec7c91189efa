"""Who is sent away after the job's end, and who may train again."""

from everstep.core.member.replica_events import Leave
from everstep.core.messages import LEFT_WITHOUT_ERROR
from tests.core.agent_stage import AgentStage

TWO_TRAIN = "groups 2; lighthouse start; start a b; build a b; recover b; step a b"


def play(stage, commands):
    return "\n".join(stage.run(command) for command in commands.split("; "))


def finish(stage, name):
    stage._tell(stage.actors[name], Leave(LEFT_WITHOUT_ERROR, has_finished=True))
    play(stage, "wait 0")
    return play(stage, f"kill {name}; wait 0.5")


def test_a_group_that_finished_while_another_was_still_busy_trains_a_second_time():
    stage = AgentStage()
    play(stage, TWO_TRAIN)
    assert "Grant" in finish(stage, "a")
    said = play(stage, "start a'") + finish(stage, "b") + play(stage, "start b'")
    assert "job-founded" in said
    assert "job-finished" not in said


def end_without_b():
    stage = AgentStage()
    play(stage, "groups 2; lighthouse start; agents a b; start a b; build a b; recover b; step a b")
    play(stage, "kill b; agent_down b; wait 0.5; build a; step a")
    finish(stage, "a")
    return stage


def test_a_node_that_comes_back_while_the_others_are_still_ending_begins_no_new_job():
    stage = end_without_b()
    assert "Refused job-finished" in play(stage, "agents b'; start b'")


def test_a_node_that_comes_when_that_run_is_over_begins_a_new_job():
    stage = end_without_b()
    assert "job-founded" in play(stage, "agent_down a; agents b'; start b'; wait 6")
