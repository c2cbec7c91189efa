"""Puts where a job is in its loop over epochs into its summary, and into words."""

from collections.abc import Mapping
from typing import Any

from everstep.core.messages import LoopProgress

# A job's summary, or the part of it that comes from `loop_entries`.
Summary = Mapping[str, Any]

# The commands and agents of release 0.10 read these keys of "loop".
_NO_BATCH = {"batch": 0, "batches": 0}


def loop_entries(loop: LoopProgress | None) -> dict[str, object]:
    """Return entries of the job's summary, as plain JSON values."""
    return {
        "loop": None if loop is None else {"epoch": loop.epoch, "epochs": loop.epochs} | _NO_BATCH,
        # The commands and agents of release 0.10 read these two keys.
        "uncounted_steps": 0,
        "resumed_epoch": 0,
    }


def step_of_script(summary: Summary) -> str:
    """Return words such as "step 40 of 500". They say so if the script's step is not known."""
    step = summary["step"]
    if summary["counts_from_restart"]:
        return f"step {step:,} since the restart"
    return (
        f"step {step:,} of {summary['last_step']:,}" if summary["last_step"] else f"step {step:,}"
    )


def epoch_in_words(summary: Summary) -> str:
    """Return words such as "epoch 3 (6 more to go)", or "" if no epoch is known."""
    loop = summary["loop"]
    if not loop or loop["epoch"] >= loop["epochs"]:
        return ""
    later_epochs = loop["epochs"] - 1 - loop["epoch"]
    rest = f"{later_epochs:,} more to go" if later_epochs else "the last"
    return f"epoch {loop['epoch']:,} ({rest})"
