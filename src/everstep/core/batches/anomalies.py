"""The aborts, skipped batches and NaN weights that a group's heartbeats report for the status."""

import msgspec


class Anomalies(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The anomalies that one member has seen."""

    # The number of the step that has aborted most recently, and the reason.
    last_abort: tuple[int, str] | None = None
    # How many attempts in a row had aborted by then, if that is too many to be routine, or 0.
    aborts_in_a_row: int = 0
    # How often the job has skipped batches, and a sentence on each of the latest.
    skips: int = 0
    skipped: tuple[str, ...] = ()
    # A description of the samples whose retry is postponed until another group rejoins.
    set_aside: str = ""
    # The step that has made the weights infinite or NaN, or 0.
    diverged_at: int = 0
    # This group's own gradients were not finite in that step.
    is_origin: bool = False
    # A trainer's warning that its learning rate schedule has ended before its epochs.
    schedule_overrun: str = ""
