"""The speed of a job: now, usually, and over all of its time within a bound."""

from typing import Any

import pytest

from everstep.core.full_speed import FullSpeed
from everstep.core.losses import Loss, RecentLosses
from everstep.core.messages import Heartbeat
from everstep.core.status.training_stats import POINTS_MAX, TrainingStats


def after(seconds: int, rate: int = 4, stalled_s: int = 0) -> dict[str, Any]:
    stats = TrainingStats()
    for tick in range(2 * (seconds + stalled_s) + 1):
        step = min(tick * rate // 2, seconds * rate)
        stats.record_heartbeat(
            Heartbeat(step=step, loss=(step, 100.0 - step) if tick % 3 else None), tick / 2
        )
    return stats.status(float(seconds + stalled_s))


def test_the_speed_is_what_the_members_steps_say() -> None:
    status = after(60)
    assert (status["step"], status["steps_per_s"], status["usual_steps_per_s"]) == (240, 4.0, 4.0)


def test_the_speed_shows_a_stalled_job() -> None:
    status = after(60, stalled_s=30)
    assert (status["steps_per_s"], status["usual_steps_per_s"], status["step_s_ago"]) == (
        0.0,
        4.0,
        30.0,
    )


def test_the_history_reaches_back_to_the_start_however_long_the_job_runs() -> None:
    history = after(20_000)["history"]
    assert POINTS_MAX / 3 < len(history) <= POINTS_MAX
    assert history[0][0] > 19_000


def test_the_loss_is_the_one_of_the_latest_step_whoever_told_it_and_also_when_it_is_no_number() -> (
    None
):
    stats = TrainingStats()
    for second, loss in enumerate([(1, 3.0), (2, 2.5), (1, 3.0), None]):
        stats.record_heartbeat(Heartbeat(step=2, loss=loss), float(second))
    assert stats.status(3.0)["loss"] == 2.5
    stats.record_heartbeat(Heartbeat(step=3, loss=(3, float("nan"))), 4.0)
    status: Any = stats.status(4.0)
    assert status["loss"] == "nan"
    assert [loss for _, _, loss, *_ in status["losses"]] == [3.0, 2.5, "nan"]


def test_a_history_that_begins_before_a_damaged_checkpoint_is_seen_to_move_at_once() -> None:
    stats = TrainingStats()
    for now, step in enumerate([-1, 2000, 2000, 1000, 1004, -1, 1008, 1007]):
        stats.record_heartbeat(Heartbeat(step=step), float(now))
    status = stats.status(7.0)
    assert (status["step"], status["steps_per_s"]) == (1008, 2.0)


def test_steps_of_half_a_minute_have_a_speed_too() -> None:
    stats = TrainingStats()
    for second in range(200):
        stats.record_heartbeat(Heartbeat(step=second // 30), float(second))
    status = stats.status(199.0)
    assert status["steps_per_s"] == status["usual_steps_per_s"] == round(1 / 30, 6)


def test_the_usual_speed_is_that_of_all_groups_however_long_some_have_been_missing() -> None:
    stats = TrainingStats()
    step = 0
    for second in range(200):
        step += 10 if second < 20 else 3
        stats.record_heartbeat(Heartbeat(step=step), float(second), groups=4 if second < 20 else 2)
    status = stats.status(199.0)
    assert (status["steps_per_s"], status["usual_steps_per_s"]) == (3.0, 10.0)


def test_a_failed_save_is_shown_until_any_member_has_written_a_later_checkpoint() -> None:
    stats = TrainingStats()
    stats.record_heartbeat(
        Heartbeat(step=1, saved_s_ago=9.0, failed_save=(2.0, "the disk is full")), 10.0
    )
    stats.record_heartbeat(Heartbeat(step=1, saved_s_ago=9.0), 10.0)
    assert stats.status(10.0)["save_failure"] == "the disk is full"
    stats.record_heartbeat(Heartbeat(step=2, saved_s_ago=1.0), 20.0)
    stats.record_heartbeat(Heartbeat(step=2, failed_save=(12.0, "the disk is full")), 20.0)
    assert stats.status(20.0)["save_failure"] == ""


@pytest.mark.parametrize(
    ("before", "after", "is_kept"),
    [("/kept", "/kept", True), ("", "", True), ("/kept", "/other", False), ("/kept", "", False)],
)
def test_a_failed_save_outlasts_restarts_of_the_job_until_its_folder_gets_a_checkpoint(
    before, after, is_kept
):
    stats = TrainingStats("first")
    stats.record_heartbeat(Heartbeat(step=9, saves_to=before, failed_save=(2.0, "full")), 10.0)
    stats = stats.for_next_history("second", 20.0).for_next_history("third", 30.0)
    # A member reports the checkpoint that it has loaded as one that it has saved.
    stats.record_heartbeat(Heartbeat(step=5, saves_to=after, saved_s_ago=1.0), 30.0)
    assert stats.status(30.0)["save_failure"] == "full"
    stats.record_heartbeat(Heartbeat(step=6, steps=1, saves_to=after, saved_s_ago=11.0), 40.0)
    assert stats.status(40.0)["save_failure"] == ("full" if is_kept else "")
    stats.record_heartbeat(Heartbeat(step=7, steps=2, saves_to=after, saved_s_ago=1.0), 50.0)
    assert stats.status(50.0)["save_failure"] == ""


def minutes_overdue(saves, *, every_s=600, drift_s=0, stalled_during=range(0)):
    """Return the minutes of three hours in which the status misses a checkpoint.

    `saves` has when each checkpoint is begun, and when it is complete. Only its writer knows of it.
    Another member's schedule is `drift_s` behind the writer's.
    """
    stats = TrainingStats()
    overdue = []
    for now in range(60, 3 * 3600, 60):
        begun = [begun_at for begun_at, complete_at in saves if complete_at <= now]
        stats.record_heartbeat(Heartbeat(step=1, saved_s_ago=now - max(begun, default=now)), now)
        last_step_at = stalled_during.start if now in stalled_during else now
        due_at = (last_step_at - drift_s) // every_s * every_s + drift_s
        stats.record_heartbeat(Heartbeat(step=1, save_expected_s_ago=now - (due_at - every_s)), now)
        if stats.status(now)["save_failure"]:
            assert "checkpoints are overdue" in stats.status(now)["save_failure"]
            overdue.append(now // 60)
    return overdue


def punctual(took_s=60, until=3 * 3600):
    return [(at, at + took_s) for at in range(600, until, 600)]


@pytest.mark.parametrize("drift_s", [-240, 0, 240])
def test_checkpoints_that_come_when_due_are_never_overdue(drift_s) -> None:
    assert minutes_overdue(punctual(took_s=300), drift_s=drift_s) == []


def test_checkpoints_are_overdue_from_the_second_that_is_missed_until_one_is_written() -> None:
    saves = [save for save in punctual() if not 1800 < save[0] < 7200]
    assert minutes_overdue(saves) == list(range(53, 121))


def test_a_job_that_never_completes_a_checkpoint_is_overdue_too() -> None:
    assert minutes_overdue([])[0] == 21


def test_a_job_that_stalls_misses_no_checkpoint() -> None:
    assert minutes_overdue(punctual(until=1801), stalled_during=range(1900, 3 * 3600)) == []


def test_a_new_lighthouse_learns_the_usual_speed_from_the_members_until_it_has_seen_all() -> None:
    before = FullSpeed()
    for groups, took_s in [(2, 9.0), (3, 9.0), *[(3, 0.25)] * 40, *[(2, 1.0)] * 40]:
        before = before.after(groups, took_s)
    stats = TrainingStats()
    for second in range(30):
        stats.record_heartbeat(Heartbeat(step=100 + second, full_speed=before), second, groups=2)
    assert (stats.status(29.0)["steps_per_s"], stats.status(29.0)["usual_steps_per_s"]) == (
        1.0,
        4.0,
    )
    for second in range(1, 30):
        stats.record_heartbeat(
            Heartbeat(step=129 + 5 * second, full_speed=before), 29 + second, groups=3
        )
    assert stats.status(58.0)["usual_steps_per_s"] == 5.0


def test_a_spike_or_a_nan_in_one_of_many_fast_steps_stays_in_the_curve_of_a_long_job():
    stats = TrainingStats()
    losses = RecentLosses()
    for step in range(1, 50_000):
        value = {1234: 1e12, 30_001: float("nan")}.get(step, 2.0)
        losses.note(Loss(step, value), step / 10)
        if step % 10 == 0:
            beat = Heartbeat(step=step, loss=losses.latest, peak_loss=losses.peak)
            stats.record_heartbeat(beat, step / 10)
    curve = stats.status(5000.0)["losses"]
    assert len(curve) <= POINTS_MAX
    assert [point[3:] for point in curve if point[4] != 2.0] == [[1234, 1e12], [30_001, "nan"]]
