"""Follows where a job is in its loop over epochs, and puts that into words.

The job counts its steps from where its history began. A script that has resumed from a checkpoint
of its own has made more than that, and people want to see the *script's step*. The job's own count
stays in the entry "step", in logs and in events, since checkpoints and `everstep rollback` use it.
"""

import math
from collections.abc import Mapping
from typing import Any

from everstep.core.messages import LoopProgress

# A job's summary, or the part of it that comes from `LoopPosition.status`.
Summary = Mapping[str, Any]


class LoopPosition:
    """The position that the members at the job's newest step have reported."""

    def __init__(self) -> None:
        self._loop: LoopProgress | None = None
        self._fewest_to_replay = math.inf

    def record_progress(self, loop: LoopProgress | None, *, is_new_step: bool) -> None:
        # A group that has just rejoined may not know its position yet.
        if loop is not None or is_new_step:
            self._loop = loop

    def has_replay_advanced(self) -> bool:
        """Return whether fewer steps are left to replay than at any earlier call."""
        left = self._loop.steps_to_replay if self._loop else 0
        has_no_replay = left <= 0 and self._fewest_to_replay == math.inf
        if has_no_replay or left >= self._fewest_to_replay:
            return False
        self._fewest_to_replay = left
        return True

    def status(self) -> dict[str, object]:
        """Return entries of the job's summary, as plain JSON values."""
        loop = self._loop
        if loop is None:
            return {"loop": None, "uncounted_steps": 0, "resumed_epoch": 0}
        return {
            "loop": {
                "epoch": loop.epoch,
                "epochs": loop.epochs,
                "batch": loop.batch,
                "batches": loop.batches,
                "steps_to_replay": loop.steps_to_replay,
            },
            "uncounted_steps": max(0, loop.uncounted_steps),
            "resumed_epoch": loop.resumed_epoch,
        }


def as_script_counts(summary: Summary, step: int) -> int:
    """Return the script's step for this step of the job."""
    return step + int(summary["uncounted_steps"])


def step_of_script(summary: Summary) -> str:
    """Return words such as "step 40 of 500". They say so if the script's step is not known."""
    step = summary["step"]
    if summary["counts_from_restart"]:
        return f"step {step:,} since the restart"
    is_estimated = bool(summary["uncounted_steps"])
    if summary["resumed_epoch"] and not is_estimated:
        return f"step {max(0, step - summary['resumed_epoch']):,} since the resume"
    words = f"{'about step' if is_estimated else 'step'} {as_script_counts(summary, step):,}"
    if summary["last_step"]:
        words += f" of {as_script_counts(summary, summary['last_step']):,}"
    return words


def epoch_and_batch(summary: Summary) -> str:
    """Return words such as "epoch 3 (6 more to go), batch 41 of 500", or "" if no epoch is known.

    The epoch has the script's own number, whether its range begins at 0 or at 1.
    """
    loop = summary["loop"]
    if not loop or loop["epoch"] >= loop["epochs"]:
        return ""
    later_epochs = loop["epochs"] - 1 - loop["epoch"]
    rest = f"{later_epochs:,} more to go" if later_epochs else "the last"
    words = f"epoch {loop['epoch']:,} ({rest})"
    if loop["batches"]:
        return f"{words}, batch {min(loop['batch'] + 1, loop['batches']):,} of {loop['batches']:,}"
    return f"{words}, batch {loop['batch'] + 1:,}" if loop["batch"] else words


def about_counts(summary: Summary) -> list[str]:
    """Return a sentence on the two counts of steps, if they differ."""
    if (epoch := summary["resumed_epoch"]) and not summary["uncounted_steps"]:
        return [
            f"the script resumed from its own checkpoint at epoch {epoch:,}, and each earlier "
            f"epoch counts as one step. So step {summary['step']:,} is not its number of updates"
        ]
    if not summary["uncounted_steps"]:
        return []
    return [
        f"the step includes about {summary['uncounted_steps']:,} from before the script resumed. "
        "Logs, events and `everstep rollback` do not count them, and call this step "
        f"{summary['step']:,}"
    ]


def about_replay(summary: Summary) -> str:
    """Say that the job computes steps again, or return "" if it does not."""
    steps = summary["loop"]["steps_to_replay"] if summary["loop"] else 0
    if steps <= 0:
        return ""
    if steps == 1:
        return "the job resumed mid-epoch, and repeats 1 step"
    return (
        f"the job resumed mid-epoch, and repeats {steps:,} steps before it advances. To resume at "
        "the batch, loop over `manager.enumerate(loader)`"
    )
