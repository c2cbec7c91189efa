"""Adds the script's progress, loss and checkpoints to the heartbeats that go to the lighthouse.

Most fields are for `everstep status` and the dashboard. But the lighthouse also acts on two: it
tells all members of `is_preempted`, and uses `is_rolled_back` in the choice between duplicate jobs.
"""

import threading
import time
from typing import Any

import msgspec

from everstep.core.batches.anomalies import Anomalies
from everstep.core.losses import Loss, RecentLosses
from everstep.core.messages import SCRIPT_ACTIVITIES, Activity, Heartbeat, LoopProgress
from everstep.monitor import saves
from everstep.monitor.script_line import script_line
from everstep.replica_groups.engine.member.drain_on_sigterm import is_handled_by_script
from everstep.settings.redaction import redacted

# The script's current line is only looked up once the script has been in one activity for this
# long, so that ordinary steps pay nothing.
PLACE_AFTER_S = 2.0


class ScriptStatus:
    """The latest values that the engine has reported for this process's heartbeats.

    Any thread may call its methods, except `note_anomalies`. It needs no lock, since no field
    depends on another.
    """

    def __init__(self) -> None:
        self.final_step = 0
        self._saves_to = ""
        self._is_rolled_back = False
        self._anomalies = Anomalies()
        self._losses = RecentLosses()
        self._saved_at: float | None = None
        self._failed_save: tuple[float, str] | None = None
        self._expects_save_since: float | None = None
        self._loop: LoopProgress | None = None

    def note_final_step(self, step: int) -> None:
        """Note the step after which the script's loop ends. 0 means that it is not known."""
        self.final_step = step

    def note_loop(self, loop: LoopProgress | None) -> None:
        self._loop = loop

    def note_loss(self, step: int, loss: float) -> None:
        self._losses.note(Loss(step, loss), time.monotonic())

    def note_checkpoints(
        self,
        saved_at: float | None,
        failed_save: tuple[float, str] | None,
        expects_save_since: float | None,
    ) -> None:
        """Note these attributes of `Checkpoints` (engine/state/live_state.py)."""
        self._saved_at = saved_at
        self._failed_save = failed_save
        self._expects_save_since = expects_save_since

    def note_folder(self, saves_to: str) -> None:
        """Note the folder of the script's Checkpointer."""
        self._saves_to = saves_to

    def note_rollback(self) -> None:
        """Note that this process has resumed from a checkpoint chosen by `everstep rollback`."""
        self._is_rolled_back = True

    def note_saved(self, saved_at: float) -> None:
        self._saved_at = saved_at

    def note_anomalies(self, **fields: Any) -> None:
        """Change these fields of the reported anomalies. Only the training thread calls this."""
        self._anomalies = msgspec.structs.replace(self._anomalies, **fields)

    def added_to(self, beat: Heartbeat, now: float) -> Heartbeat:
        """Return a copy of `beat` with the noted values and the script's current line."""
        failed_save = None
        if (failure := self._failed_save) is not None:
            failed_at, reason = failure
            failed_save = (_age(failed_at, now), redacted(reason))
        return msgspec.structs.replace(
            beat,
            last_step=self.final_step,
            # A heartbeat that describes a follower has that rank's line already.
            place=redacted(beat.place or lingering_place(beat.activity, beat.activity_s)),
            section=redacted(beat.section),
            loss=self._losses.latest,
            peak_loss=self._losses.peak,
            nonfinite_since=self._losses.nonfinite_since,
            saves_to=self._saves_to,
            is_rolled_back=self._is_rolled_back,
            anomalies=self._anomalies,
            saved_s_ago=_age(self._saved_at, now),
            save_expected_s_ago=_age(self._expects_save_since, now),
            failed_save=failed_save,
            loop=self._loop,
            is_preempted=saves.has_agent_signalled() and is_handled_by_script(),
        )


def lingering_place(activity: Activity, activity_s: float) -> str:
    """Return the script's current line if it has been in its activity for a while, or else ""."""
    is_lingering = activity in SCRIPT_ACTIVITIES and activity_s >= PLACE_AFTER_S
    return script_line(threading.main_thread()) if is_lingering else ""


def _age(moment: float | None, now: float) -> float:
    """Return how long ago this moment was, or 0 for none, as heartbeats say it."""
    return 0.0 if moment is None else max(0.0, now - moment)
