"""What people read when a job limps, hangs or has ended, and what they are told to do."""

import asyncio
import time

import pytest

from everstep.core.events import EventKind, JobEvent
from everstep.core.ledger import Account
from everstep.core.member.stopwatch import Stopwatch
from everstep.core.node_reports import Launched, NodeReport, Stall
from everstep.core.rendezvous.node_messages import NodeSpec
from everstep.core.status import explanation, stall_descriptions
from everstep.core.status.node_registry import NodeRegistry
from everstep.lighthouse.metrics import exposition
from everstep.lighthouse.orders import Orders
from everstep.replica_groups.engine.member.job_time import JobTimes
from tests.core.lighthouse.split_brain.staged_job import Job
from tests.core.status import statuses
from tests.core.status.statuses import died, member, seen

LAUNCHED = Launched(
    script="train.py --lr 3", command=("everstep run ", " train.py --lr 3"), started_at=40.0
)
STATS = statuses.STATS | {"loss": None, "saved_s_ago": None}
NO_STATS = STATS | {"step": 0, "step_s_ago": None, "steps_per_s": None, "usual_steps_per_s": None}
WORLD_RUNS = JobEvent(kind=EventKind.RENDEZVOUS_COMPLETED, at=50.0)
HERE = "--lighthouse here:1"


def job(*members, pace=STATS, **fields):
    return statuses.job(*members, pace=pace, **fields)


def registry_of(*groups, one_agent=True):
    """Each group has the link of its place in `groups`."""
    registry = NodeRegistry()
    for link, group in enumerate(groups):
        node = "gpu00" if one_agent else f"gpu0{link}"
        registry.add_node(link, group, NodeSpec(node_id=node, nonce="n", launched=LAUNCHED))
    return registry


def no_longer_restarted(name):
    then = "3 of 3 restarts are used up"
    return died(name), JobEvent(kind=EventKind.GROUP_FAILED, at=98.0, replica_id=name, action=then)


def test_a_job_with_half_its_groups_and_a_third_of_its_speed_is_degraded():
    stats = STATS | {"steps_per_s": 1.2}
    rows = [member(name) | {"last_step": 7207} for name in "01"]
    shown = seen(job(*rows, pace=stats, expected_groups=4), died("2"), died("3"))
    assert shown["state"] == "training"
    assert explanation.headline(shown).splitlines()[0] == (
        "DEGRADED: 2 of 4 groups, 30 % of the usual speed  step 7 of 7,207  "
        "1.2 steps/s (usual 4.0)  done in 1 h 40 min"
    )


def test_a_job_whose_saves_fail_is_degraded_and_says_why():
    shown = seen(job(member("0"), member("1"), pace=STATS | {"save_failure": "the disk is full"}))
    text = explanation.of_job(shown, HERE)
    assert "DEGRADED: checkpoints are failing  2 of 2 groups" in text
    assert "\nthe latest checkpoint was not written: the disk is full" in text
    assert "The job is healthy" not in text


def test_a_job_with_a_straggler_says_how_to_continue_without_it():
    shown = seen(job(member("0"), member("1"), slow={"1": "it computes for 7 s"}))
    last_line = explanation.of_job(shown, HERE).splitlines()[-1]
    assert last_line.startswith("The job runs at the pace of group 1.")
    assert "`everstep drain " in last_line


def test_a_job_that_is_well_says_so():
    shown = seen(job(member("0"), member("1"), agents=registry_of("0", "1").status(0.0)))
    text = explanation.of_job(shown, HERE)
    assert text.startswith("job night: train.py --lr 3, started 1 min ago\nTRAINING  2 of 2 groups")
    assert text.endswith("The job is healthy. No action is needed.")


def test_a_group_that_is_no_longer_restarted_gets_the_whole_command_and_a_restart_while_its_agent_lives():
    for one_agent in (True, False):
        registry = registry_of("0", "1", one_agent=one_agent)
        registry.record_report(1, NodeReport(exit_code=93, why="boom"), 0.0)
        text = explanation.of_job(
            seen(job(member("0"), agents=registry.status(0.0)), *no_longer_restarted("1")), HERE
        )
        assert f"`everstep run {HERE} train.py --lr 3`" in text
        assert (f"`everstep restart 1 --job night {HERE}`" in text) == one_agent
        assert registry.former_links_of("1") == ([0] if one_agent else [])


def test_a_group_that_came_back_and_hangs_is_not_called_ready():
    stands = {"state": "joiner", "steps": 1, "activity_s": 42.0, "place": "train.py:23"}
    _, row = seen(job(member("0"), member("1") | stands))["groups"]
    assert row["why"] == "it hangs in its first steps, at train.py:23, for 42 s so far"


def test_a_group_that_trains_another_state_is_no_waiting_one():
    strangers = [{"group": "1", "step": 9, "is_training": True}]
    _, row = seen(job(member("0"), strangers=strangers, choice="two states"))["groups"]
    assert (row["state"], row["why"]) == (
        "rival",
        "it is training separately from the others: two states",
    )


def test_of_several_nodes_that_stall_the_one_with_the_odd_rank_is_named_and_ended():
    registry = registry_of("", "", one_agent=False)
    common = Stall(for_s=70.0, where="all", line="train.py:21", ranks=8, is_overdue=True)
    odd = Stall(for_s=70.0, where="rank 9 hangs", line="train.py:17", ranks=1, is_overdue=True)
    registry.record_report(0, NodeReport(steps=50, stall=common), 1.0)
    registry.record_report(1, NodeReport(steps=50, stall=odd), 1.0)
    shown = seen(job(pace=NO_STATS, agents=registry.status(1.0), expected_groups=0), WORLD_RUNS)
    assert (shown["state"], shown["step"]) == ("stalled", 50)
    assert shown["why"] == "no step for 70 s: on gpu01, rank 9 hangs"
    assert registry.link_of_hung(0, 1.0) == ("", 1)


def test_of_nodes_with_equally_odd_ranks_the_one_with_fewer_steps_is_ended():
    registry = registry_of("", "", one_agent=False)
    for link, steps in enumerate((30, 29)):
        stall = Stall(for_s=70.0, where="", line=f"a.py:{link}", steps=steps, is_overdue=True)
        registry.record_report(link, NodeReport(steps=steps, stall=stall), 1.0)
    assert registry.link_of_hung(0, 1.0) == ("", 1)


def test_a_node_that_waits_for_a_busy_one_ends_nobody():
    registry = registry_of("", "", one_agent=False)
    busy = Stall(for_s=70.0, where="rank 0 is busy", line="train.py:40", ranks=1, is_busy=True)
    registry.record_report(0, NodeReport(steps=50, stall=busy), 1.0)
    registry.record_report(
        1, NodeReport(steps=50, stall=Stall(for_s=70.0, where="", is_overdue=True)), 1.0
    )
    assert registry.link_of_hung(1, 1.0) is None
    shown = seen(job(pace=NO_STATS, agents=registry.status(1.0), expected_groups=0), WORLD_RUNS)
    assert (shown["state"], shown["why"]) == (
        "running",
        "no step for 70 s: on gpu00, rank 0 is busy",
    )


def test_a_job_has_ended_when_its_last_agent_has_said_how_and_not_when_that_one_is_lost():
    def ending(code):
        registry = registry_of("")
        if code is None:
            registry.remove_node(0, 0.0)
        else:
            registry.record_report(0, NodeReport(exit_code=code, why="the reason"), 0.0)
        return seen(job(agents=registry.status(0.0), expected_groups=0), WORLD_RUNS)["ending"]

    assert ending(1) == {"outcome": "failed", "why": "the reason"}
    assert ending(92) == {"outcome": "stopped", "why": "the reason"}
    assert ending(None) is None


@pytest.mark.parametrize("journal", ["whole", "gone", "damaged"])
def test_a_lighthouse_that_has_just_begun_advises_to_discard_nothing(journal):
    def text():
        status = played.status | {"rendezvous": {}, "excluded_nodes": {}}
        return explanation.of_job(seen(status), HERE)

    played = Job("a", "b", "c")
    played.do("wait 65")
    played.blackout(journal, dead="b c")
    played.do("fail a 2", "connect a", "wait 1")
    assert "the lighthouse has just started or moved" in text()
    assert "group b: expected" in text()
    assert "`everstep" not in text()
    assert "silent" not in text()
    played.do("wait 10")
    assert "just started" not in text()


def test_a_group_that_has_come_back_tells_of_its_last_failure():
    shown = seen(job(member("0"), member("1")), died("1"))
    never, back = (explanation.of_group(shown, row, HERE) for row in shown["groups"])
    assert "last:" not in never
    assert back.endswith("last: 3 s ago, group 1 failed: link-closed; back after 3.0 s")


@pytest.mark.parametrize("by_operator", [True, False])
def test_a_job_that_hung_when_it_was_stopped_still_says_where(by_operator):
    def why(last_step):
        registry = registry_of("")
        stall = Stall(for_s=70.0, where="rank 1 hangs at train.py:10")
        registry.record_report(0, NodeReport(steps=50, stall=stall), 1.0)
        registry.is_stopped = by_operator
        registry.record_report(0, NodeReport(steps=last_step), 2.0)
        registry.record_report(0, NodeReport(exit_code=92, why="SIGTERM"), 3.0)
        return seen(job(agents=registry.status(3.0), expected_groups=0), WORLD_RUNS)["ending"][
            "why"
        ]

    assert why(50).endswith("; before that, no step for 70 s: rank 1 hangs at train.py:10")
    assert "hangs" not in why(51)


@pytest.mark.parametrize(("is_stopped", "word"), [(True, "STOPPING"), (False, "FINISHING")])
def test_a_job_whose_steps_are_over_is_not_called_finished_while_its_agents_work(is_stopped, word):
    registry = registry_of("0", "1")
    registry.is_stopped = is_stopped
    shown = seen(job(agents=registry.status(0.0), ended=True))
    assert explanation.headline(shown).startswith(word)


def test_a_stop_keeps_the_line_at_which_a_member_hung():
    orders = Orders(lambda order, links: None)
    orders.registry = registry_of("0", "1")
    members = member("0") | {"activity": "waiting"}, member("1") | {"place": "train.py:23"}
    status = job(*members, pace=STATS | {"step_s_ago": 40.0}, agents=orders.registry.status(0.0))

    async def stop():
        orders.stop(["0", "1"], status, 1.0)
        orders.close()

    asyncio.run(stop())
    orders.registry.remove_node(0, 0.0)
    orders.registry.remove_node(1, 0.0)
    why = seen(job(agents=orders.registry.status(0.0)))["ending"]["why"]
    assert why.endswith("no step for 40 s: the others wait for group 1 at train.py:23")


def test_no_error_text_passes_for_a_line_of_ours():
    failed = JobEvent(
        kind=EventKind.GROUP_FAILED, at=98.0, replica_id="1", evidence="a\n=1+1\x1b[2J"
    )
    text = explanation.of_job(seen(job(member("0")), died("1"), failed), HERE)
    assert "a =1+1 [2J" in text
    assert "\x1b" not in text


def test_the_next_run_under_the_same_name_is_not_stopped_though_the_last_agent_was_lost():
    registry = registry_of("0")
    registry.is_stopped = True
    registry.remove_node(0, 0.0)
    registry.add_node(1, "0", NodeSpec(node_id="gpu00", nonce="n", launched=LAUNCHED))
    assert registry.is_stopped
    registry.remove_node(1, 0.0)
    later = Launched(script="other.py", command=("everstep run other.py",), started_at=90.0)
    registry.add_node(2, "0", NodeSpec(node_id="gpu00", nonce="m", launched=later))
    assert (registry.is_stopped, registry.status(0.0)["script"]) == (False, "other.py")


def test_starting_up_is_no_loss_in_the_goodput():
    stopwatch = Stopwatch()
    stopwatch.ledger.begin(time.monotonic() - 1000)
    times = JobTimes()
    times.begin(stopwatch)
    # The first group serves its state before the first step.
    times.load_state_dict(times.state_dict())
    stopwatch.ledger.begin(time.monotonic() - 2000)
    stopwatch.ledger.enter(Account.TRAINING, time.monotonic() - 500)
    times.step_committed(1.0)
    job_time = stopwatch.job_time
    assert job_time.goodput(job_time.until) == pytest.approx(1.0)
    assert job_time.disturbed_s == 0


def test_after_the_jobs_end_a_group_that_starts_anew_is_not_taken_for_hung():
    """It may run the code after the loop again, or its second Manager."""
    activities = ["starting", "waiting", "computing"]
    rows = [
        member(str(group)) | {"activity": activity, "holds_state": False}
        for group, activity in enumerate(activities)
    ]
    sent = asyncio.Queue()
    orders = Orders(lambda order, links: sent.put_nowait(order))

    async def first_order():
        orders.job_ended(lambda: job(*rows, ended=True), grace_s=0.0)
        return await sent.get()

    assert asyncio.run(first_order()).group == "2"
    assert sent.empty()


def test_a_second_stop_after_the_agents_have_left_keeps_the_job_stopped():
    orders = Orders(lambda order, links: None)
    orders.registry = registry_of("0")

    async def stop():
        orders.stop(["0"], job(member("0"), agents=orders.registry.status(0.0)), 1.0)
        orders.close()

    asyncio.run(stop())
    orders.registry.remove_node(0, 0.0)
    asyncio.run(stop())
    assert orders.registry.is_stopped


@pytest.mark.parametrize(
    ("silence_s", "waited_s", "is_stalled"), [(300, 20, False), (300, 290, True), (700, 20, True)]
)
def test_a_first_step_of_minutes_is_no_stall(silence_s, waited_s, is_stalled):
    row = {"connected": True, "state": "member", "steps": 0, "replica_id": "0", "section": ""}
    members = [
        row | {"activity": "computing", "activity_s": silence_s},
        row | {"activity": "waiting", "activity_s": waited_s},
    ]
    job = {"pace": {"step_s_ago": silence_s, "usual_steps_per_s": None}, "members": members}
    assert bool(stall_descriptions.of_members(job)) == is_stalled


def ended_with(code, saved_s_ago):
    """The job has trained for 40 s without a loss, and its last group has died 7 s later."""
    registry = registry_of("0")
    registry.record_report(0, NodeReport(exit_code=code, why="the reason"), 0.0)
    stats = STATS | {"step_s_ago": 10.0, "saved_s_ago": saved_s_ago}
    stats["time"] = stats["time"] | {"missing_s": 0.0}
    return seen(job(agents=registry.status(0.0), pace=stats), died("0"))


@pytest.mark.parametrize(("saved_s_ago", "lost_s"), [(40.0, 37.0), (5.0, 7.0)])
def test_a_failed_job_has_lost_its_unsaved_steps_and_the_time_after_them(saved_s_ago, lost_s):
    shown = ended_with(1, saved_s_ago)
    assert (shown["wall_s"], shown["lost_s"]) == (47.0, lost_s)
    assert shown["goodput"] == round(1 - lost_s / 47, 4)
    assert {cause: part for cause, part in shown["lost"].items() if part} == {
        "the final failure": round(lost_s / 47, 4)
    }


def test_a_failed_job_without_a_known_checkpoint_claims_no_goodput():
    assert ended_with(1, saved_s_ago=None)["goodput"] is None
    assert ended_with(0, saved_s_ago=None)["goodput"] == 1.0


@pytest.mark.parametrize(
    ("silence_s", "usual_s", "says"),
    [
        (50.0, 60.0, "The job is healthy"),
        (90.0, 60.0, "The last step was 1 min 30 s ago, which is longer than usual"),
        (8.0, 0.25, "The last step was 8 s ago, which is longer than usual"),
        (8.0, None, "it is not known yet how long one takes"),
    ],
)
def test_all_is_well_only_while_the_steps_come_on_time(silence_s, usual_s, says):
    speed = usual_s and 1 / usual_s
    stats = STATS | {"step_s_ago": silence_s, "steps_per_s": speed, "usual_steps_per_s": speed}
    text = explanation.of_job(seen(job(member("0"), member("1"), pace=stats)), HERE)
    assert says in text.splitlines()[-1]


def job_without_manager(registry, *events, now=1.0):
    return seen(job(pace=NO_STATS, expected_groups=0, agents=registry.status(now)), *events)


def test_the_steps_of_an_earlier_attempt_are_no_evidence():
    registry = registry_of("")
    registry.record_report(0, NodeReport(round="1", steps=60), 0.5)
    assert "The job is healthy" in explanation.of_job(
        job_without_manager(registry, WORLD_RUNS), HERE
    )
    registry.record_report(0, NodeReport(round="2"), 0.9)
    assert "No step of the running workers" in explanation.of_job(
        job_without_manager(registry, WORLD_RUNS), HERE
    )


def test_a_new_lighthouse_knows_that_an_unchanged_script_runs():
    registry = registry_of("")
    registry.record_report(0, NodeReport(round="1", steps=60), 0.5)
    assert job_without_manager(registry)["state"] == "running"


def test_a_node_without_steps_hangs_only_while_no_other_is_through_its_start():
    registry = registry_of("", "", one_agent=False)
    waits = Stall(for_s=99.0, where="waits", is_overdue=True)
    hangs = Stall(for_s=99.0, where="hangs", line="train.py:9", is_overdue=True)
    registry.record_report(0, NodeReport(round="2", steps=1, stall=waits), 0.5)
    registry.record_report(1, NodeReport(round="2", stall=hangs), 0.5)
    assert registry.link_of_hung(1, 1.0) == ("", 1)
    registry.record_report(0, NodeReport(round="2", steps=50), 0.6)
    assert registry.link_of_hung(1, 1.0) is None
    assert job_without_manager(registry, WORLD_RUNS)["why"] == ""


@pytest.mark.parametrize("order", [1, -1])
def test_lost_nodes_and_the_workers_that_fail_for_them_are_one_failure(order):
    failed = {"kind": EventKind.GROUP_FAILED, "at": 90.0, "is_restarted": True, "action": "waits"}
    peer = JobEvent(**failed, evidence="connection reset", node="alder")
    lost = [
        JobEvent(**failed, evidence=f"node {name} was lost", node=name, is_node_lost=True)
        for name in ("birch", "cedar")
    ]
    events = [event for part in [[peer], lost][::order] for event in part]
    forming = {"": {"stage": "forming", "closed": None, "here": 1, "nodes": 1}}
    status = job(pace=NO_STATS, agents=registry_of("").status(1.0), rendezvous=forming)
    shown = seen(status, WORLD_RUNS, *events)
    assert (shown["state"], shown["failures"], shown["node_failures"]) == ("waiting", 1, 1)
    assert shown["incidents"][0]["text"] == "node birch was lost, and 1 more; waits"
    assert shown["groups"][0]["failure"] == "node birch was lost, and 1 more"


def test_the_metrics_show_a_stalled_script_as_down():
    registry = registry_of("")
    registry.record_report(
        0, NodeReport(round="1", steps=60, stall=Stall(for_s=99.0, where="hangs")), 0.5
    )
    status = job(doors=[]) | {"summary": job_without_manager(registry, WORLD_RUNS)}
    assert b'everstep_group_up{group="",job="night",job_id="night"} 0.0' in exposition(
        {"night": status}
    )
