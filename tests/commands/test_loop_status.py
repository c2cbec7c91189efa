"""The status of a job that loops over epochs: its epoch, its step, and its end."""

import json

import pytest
import torch
from torch.utils.data import DataLoader

import everstep as es
from everstep import cli
from everstep.commands.status import jobs_table, view
from everstep.core.messages import Heartbeat, LoopProgress
from everstep.core.status import explanation
from everstep.core.status.training_stats import TrainingStats
from tests.commands.loop_progress import IN_EPOCH_3, job_that_reports
from tests.core.status.statuses import job, member, seen
from tests.support.kit.loop import make_step, wrap
from tests.support.waiting import wait_until

MINUTE_S = 60.0


def printed_status(running, capsys, *options):
    with pytest.raises(SystemExit):
        cli.main(["status", "--lighthouse", running.address, "--job", "job", *options])
    return capsys.readouterr().out


def summary_after(*beats, rows=None):
    """Return the summary of a job of two groups that has sent these heartbeats, one a minute."""
    stats = TrainingStats()
    for minute, beat in enumerate(beats):
        stats.record_heartbeat(beat, minute * MINUTE_S)
    rows = rows or [member(name) | {"last_step": beats[-1].last_step} for name in "01"]
    return seen(job(*rows, pace=stats.status((len(beats) - 1) * MINUTE_S)))


def test_the_status_shows_the_epoch_and_the_step(capsys):
    with job_that_reports(Heartbeat(step=43, last_step=3503, loop=IN_EPOCH_3)) as running:
        text = printed_status(running, capsys)
        summary = json.loads(printed_status(running, capsys, "--json"))["summary"]
    assert "epoch 3 (6 more to go)  step 43 of 3,503" in text
    assert (summary["step"], summary["script_step"], summary["last_step"]) == (43, 43, 3503)
    assert (summary["loop"]["epoch"], summary["loop"]["epochs"]) == (3, 10)


def test_top_and_the_list_of_jobs_show_the_same_and_the_expected_end():
    beats = [Heartbeat(step=step, last_step=163, loop=IN_EPOCH_3) for step in range(40, 44)]
    summary = summary_after(*beats)
    first, *_ = view(summary, 200, 24)
    assert "epoch 3 (6 more to go)  step 43 of 163" in first
    assert first.endswith("done in 2 h")
    assert jobs_table([summary], 200).endswith(" 43")


@pytest.mark.parametrize(
    ("loop", "words"),
    [
        (LoopProgress(epoch=1, epochs=6), "groups  epoch 1 (4 more to go)  step 7"),
        (LoopProgress(epochs=1), "groups  epoch 0 (the last)  step 7"),
        (None, "groups  step 7"),
    ],
)
def test_only_what_is_known_of_the_loop_is_shown(loop, words):
    text = explanation.of_job(summary_after(Heartbeat(step=7, loop=loop)), "")
    assert words in text
    assert text.endswith("The job is healthy. No action is needed.")


def test_a_samplers_epoch_is_in_the_status(capsys):
    data = torch.ones(4, 2)
    with es.Lighthouse.in_thread(es.LighthouseSettings(port=0)) as running:
        place = {"lighthouse": running.address, "replica_group_id": 0, "replica_groups": 1}
        with es.Manager(job_id="job", **place) as manager:
            model, optimizer = wrap(manager, torch.nn.Linear(2, 1))
            sampler = es.DistributedSampler(manager, data, batch_size=2)
            loader = DataLoader(data, batch_sampler=sampler)
            for epoch in sampler.epochs(5):
                for x in sampler.batches(loader):
                    make_step(model, optimizer, x)
                if epoch == 3:
                    wait_until(lambda: "epoch 3 (1 more to go)" in printed_status(running, capsys))


def test_a_member_that_lags_or_knows_no_epoch_yet_does_not_change_the_epoch():
    behind = Heartbeat(step=6, loop=LoopProgress(epoch=2, epochs=10))
    summary = summary_after(behind, Heartbeat(step=7, loop=IN_EPOCH_3), behind, Heartbeat(step=7))
    assert (summary["loop"]["epoch"], summary["step"]) == (3, 7)


def test_the_end_that_a_dead_group_has_estimated_does_not_count():
    rows = [member("0") | {"last_step": 90}, member("1") | {"last_step": 500, "connected": False}]
    assert summary_after(Heartbeat(step=7), rows=rows)["last_step"] == 90
