"""The status of a job that loops over epochs: its epoch, its true step, its end, and a replay."""

import json

import pytest
import torch

import everstep as es
from everstep import cli
from everstep.commands.status import jobs_table, view
from everstep.core.messages import Heartbeat, LoopProgress
from everstep.core.status import explanation
from everstep.core.status.training_stats import TrainingStats
from everstep.link.operate import job_status
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget
from tests.commands.loop_progress import RESUMED, job_that_reports
from tests.core.status.statuses import job, member, seen
from tests.support.waiting import wait_until

MINUTE_S = 60.0


def printed_status(running, capsys, *options):
    with pytest.raises(SystemExit):
        cli.main(["status", "--lighthouse", running.address, "--job", "job", *options])
    return capsys.readouterr().out


def summary_after(*beats, rows=None, silence_s=0.0):
    """Return the summary of a job of two groups that has sent these heartbeats, one a minute."""
    stats = TrainingStats()
    for minute, beat in enumerate(beats):
        stats.record_heartbeat(beat, minute * MINUTE_S)
    rows = rows or [member(name) | {"last_step": beats[-1].last_step} for name in "01"]
    return seen(job(*rows, pace=stats.status((len(beats) - 1) * MINUTE_S + silence_s)))


def replaying(steps):
    return Heartbeat(step=73, loop=LoopProgress(epochs=2, steps_to_replay=steps))


def test_the_status_shows_the_epoch_and_the_scripts_step_and_keeps_the_jobs_for_programs(capsys):
    with job_that_reports(Heartbeat(step=43, last_step=3503, loop=RESUMED)) as running:
        text = printed_status(running, capsys)
        summary = json.loads(printed_status(running, capsys, "--json"))["summary"]
    assert "epoch 3 (6 more to go), batch 41 of 500  about step 1,540 of 5,000" in text
    assert "`everstep rollback` do not count them, and call this step 43" in text
    assert [line for line in text.splitlines() if line.startswith("a ") and " 1,540" in line]
    assert (summary["step"], summary["last_step"]) == (43, 3503)
    assert (summary["script_step"], summary["script_last_step"]) == (1540, 5000)
    assert summary["loop"] == {
        "epoch": 3,
        "epochs": 10,
        "batch": 40,
        "batches": 500,
        "steps_to_replay": 0,
    }


def test_top_and_the_list_of_jobs_show_the_same_and_the_expected_end():
    beats = [Heartbeat(step=step, last_step=163, loop=RESUMED) for step in range(40, 44)]
    summary = summary_after(*beats)
    first, *_ = view(summary, 200, 24)
    assert "epoch 3 (6 more to go), batch 41 of 500  about step 1,540 of 1,660" in first
    assert first.endswith("done in 2 h")
    assert "1,540" in jobs_table([summary], 200)


@pytest.mark.parametrize(
    ("loop", "words"),
    [
        (LoopProgress(epoch=1, epochs=6), "groups  epoch 1 (4 more to go)  step 7"),
        (LoopProgress(epochs=1, batch=6), "groups  epoch 0 (the last), batch 7  step 7"),
        (None, "groups  step 7"),
    ],
)
def test_only_what_is_known_of_the_loop_is_shown(loop, words):
    text = explanation.of_job(summary_after(Heartbeat(step=7, loop=loop)), "")
    assert words in text
    assert "rollback" not in text
    assert text.endswith("The job is healthy. No action is needed.")


@pytest.mark.parametrize(
    ("start", "uncounted"), [(1, 0), pytest.param(2, 2 * 3, marks=pytest.mark.soak)]
)
def test_a_script_that_counts_its_epochs_from_1_is_not_shown_as_resumed(start, uncounted):
    with es.Lighthouse.in_thread(es.LighthouseSettings(port=0)) as running:
        place = {"lighthouse": running.address, "replica_group_id": 0, "replica_groups": 1}
        with es.Manager(job_id="job", **place) as manager:
            model = es.DistributedDataParallel(manager, torch.nn.Linear(2, 1))
            optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters()))
            for epoch in manager.epochs(start, 4):
                for _, x in manager.enumerate(torch.ones(4, 2)):
                    optimizer.zero_grad()
                    model(x).backward()
                    optimizer.step()
                if epoch == 3:
                    assert summary_in_epoch_3(running)["uncounted_steps"] == uncounted


def test_without_an_estimate_the_status_counts_from_the_resume():
    loop = LoopProgress(epoch=3, epochs=10, resumed_epoch=3)
    text = explanation.of_job(summary_after(Heartbeat(step=52, loop=loop)), "")
    assert "step 49 since the resume" in text


@pytest.mark.parametrize(("start", "has_moments", "warnings"), [(1, 0, 0), (1, 1, 1), (3, 0, 1)])
def test_a_resumed_script_that_asks_for_the_step_is_warned(start, has_moments, warnings, caplog):
    net = torch.nn.Linear(2, 1)
    adam = torch.optim.Adam(net.parameters())
    if has_moments:
        net(torch.ones(2)).backward()
        adam.step()
    with es.Manager() as manager:
        model, optimizer = es.DistributedDataParallel(manager, net), es.Optimizer(manager, adam)
        for _ in manager.epochs(start, 5):
            optimizer.zero_grad()
            model(torch.ones(2)).backward()
            optimizer.step()
            manager.current_step()
    assert caplog.text.count("current_step() is not the number of updates") == warnings


def summary_in_epoch_3(running):
    target = LinkTarget(url=running.url, credentials=Credentials(job_id="job"))
    wait_until(lambda: (job_status(target)["summary"]["loop"] or {}).get("epoch") == 3)
    return job_status(target)["summary"]


def test_a_member_that_lags_or_knows_no_epoch_yet_does_not_change_the_epoch():
    behind = Heartbeat(step=6, loop=LoopProgress(epoch=2, epochs=10))
    summary = summary_after(behind, Heartbeat(step=7, loop=RESUMED), behind, Heartbeat(step=7))
    assert (summary["loop"]["epoch"], summary["script_step"]) == (3, 1504)


def test_the_end_that_a_dead_group_has_estimated_does_not_count():
    rows = [member("0") | {"last_step": 90}, member("1") | {"last_step": 500, "connected": False}]
    assert summary_after(Heartbeat(step=7), rows=rows)["last_step"] == 90


@pytest.mark.parametrize(
    ("steps", "words", "has_remedy"), [(73, "73 steps", True), (1, "1 step", False)]
)
def test_a_replay_is_said_instead_of_all_is_well(steps, words, has_remedy):
    text = explanation.of_job(summary_after(replaying(steps)), "")
    assert f"repeats {words}" in text
    assert ("manager.enumerate(loader)" in text) == has_remedy
    assert "The job is healthy" not in text
    assert "The job is healthy" in explanation.of_job(
        summary_after(replaying(steps), replaying(0)), ""
    )


def test_a_long_replay_is_no_stall_unless_it_stops():
    assert summary_after(*map(replaying, range(73, 40, -1)))["state"] == "training"
    # The two groups are stalled, one step apart.
    stopped = summary_after(*map(replaying, [41, 40] * 15))
    assert stopped["state"] == "stalled"
    assert "steps before it advances" in stopped["why"]
