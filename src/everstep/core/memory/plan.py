"""Decides what a training does with its chosen checkpoint, once the script has reached its loop.

`choose` (choice.py) picks the checkpoint, and knows nothing of the script that has saved it. The
user may have edited that script since, and the script may load a checkpoint of its own. So two more
decisions follow, and neither needs any I/O:

1. `what_to_load` says whether the chosen checkpoint is still to be used.
2. `plan_resume` turns the `ResumeFacts` into a `ResumePlan`: which of the script's edits apply, and
   which checks may stop the job.

memory/resumer.py collects the facts and carries out the plan. docs/reference/memory-resume.md has
the same rules in words.
"""

import enum

import msgspec

from everstep.core.memory.choice import Bounds, Choice, why_finished


class Load(enum.Enum):
    """What the ranks do with the chosen checkpoint."""

    # They load it. If none was chosen, the training begins as the script has set it up.
    AS_CHOSEN = enum.auto()
    # They set all checkpoints aside, and the training begins as the script has set it up.
    NOTHING = enum.auto()
    # The script has loaded a checkpoint of its own, which replaces all others.
    OWN_CHECKPOINT = enum.auto()
    # The script was to resume by itself and has not. The workers restart, and load the checkpoint.
    RESTART = enum.auto()
    # Likewise, but the checkpoint has led to a wrong resume before. So the job ends.
    REFUSE = enum.auto()
    # The stored training has finished, and the script asks for no more. So the job ends.
    FINISHED = enum.auto()


def what_to_load(
    choice: Choice, bounds: Bounds, *, has_discarded: bool, starts_later: bool
) -> Load:
    """Decide, given whether any rank `has_discarded` the checkpoints or `starts_later`."""
    if has_discarded:
        return Load.NOTHING
    if why_finished(choice, bounds):
        return Load.FINISHED
    if not choice.needs_own_resume:
        return Load.AS_CHOSEN
    if starts_later:
        # An empty loop would store nothing in place of the checkpoints.
        return Load.AS_CHOSEN if bounds.is_empty else Load.OWN_CHECKPOINT
    return Load.REFUSE if choice.is_resume_wrong else Load.RESTART


class Source(enum.Enum):
    """How the script's source compares with that of the script which has saved the checkpoint."""

    SAME = enum.auto()
    EDITED = enum.auto()
    # A trainer has saved the checkpoint, or a release before 0.10.
    UNKNOWN = enum.auto()


class ScriptStart(enum.Enum):
    """What the script knew of its progress when it created its loaders after a restart."""

    # Nothing shows that it has started differently than the first time.
    UNCHANGED = enum.auto()
    # It has resumed from a checkpoint of its own.
    OWN_RESUME = enum.auto()
    # `restore()` has given it the state of the in-memory checkpoint.
    RESTORED = enum.auto()


class ResumeFacts(msgspec.Struct, frozen=True, kw_only=True):
    """How this start differs from the one that has saved the checkpoint.

    The defaults describe a restart after a failure.
    """

    # The checkpoint comes from the directory, and not from memory.
    is_stored: bool = False
    # Another job has saved it, or `everstep rollback` has restarted this job since.
    is_other_job: bool = False
    # `everstep rollback` has chosen where this job's training continues.
    is_rolled_back: bool = False
    source: Source = Source.SAME
    # The user has added or removed a command-line option.
    has_other_options: bool = False
    # The source, an argument's value, the loop's end or the number of ranks is not known to be the
    # same. That need not be the user's doing, since an argument may hold a job's id.
    has_other_command: bool = False
    has_other_ranks: bool = False
    # The script has called `restore()` before its loop.
    was_restored: bool = False
    # Its loop starts later than in its first run, so it has loaded a checkpoint of its own.
    starts_later: bool = False
    # Its counters begin differently than in its first run. An edit may be the reason too.
    has_other_counters: bool = False
    # The loop that has saved the checkpoint has ended, and a later stage has begun.
    is_stage_complete: bool = False
    # The training has stopped or ended at the checkpoint's step.
    is_last_save: bool = False
    # This job has completed a later step.
    has_got_further: bool = False
    # The setup may have drawn random numbers from another seed than the training's.
    has_other_draws: bool = False
    # It has made an array, a tensor or a list differently, and no checkpoint restores that.
    has_other_values: bool = False


class ResumePlan(msgspec.Struct, frozen=True, kw_only=True):
    """What a resume does."""

    # The workers start once more with the training's seed, before they load anything.
    starts_again: bool
    # Nothing explains the setup's other values, so they may come from a generator of their own.
    warns_of_other_values: bool

    # The loaders seek from this.
    script_start: ScriptStart
    # The script's objects and variables are as its setup has made them, or as `restore()` has.
    is_setup_unchanged: bool

    # The settings that the script builds differently replace the saved ones.
    applies_edits: bool
    # The user may have edited the settings. Otherwise they differ only with the number of ranks.
    are_edits_meant: bool
    # A scheduler's function and the accumulation may differ too, which only running them shows.
    may_have_other_schedule: bool
    # Nothing but a file that the script reads can explain an edit, so it gets a warning.
    warns_of_edits: bool

    # Each of these ends the job: a tensor that the script changes after `restore()`,
    refuses_changed_tensors: bool
    # a checkpoint that lacks an optimizer or a position,
    refuses_incomplete: bool
    # a split of the data that differs, and is too large to have been saved,
    refuses_other_split: bool
    # a loop on other lines than the one that has saved,
    refuses_other_loop: bool
    # a loop that has no step left, unless the script passes `allow_finished`,
    refuses_no_step: bool
    # a learning rate or NaN weights that the first execution of the next step did not have,
    refuses_other_step: bool
    # and a counter that has fallen behind.
    refuses_lower_counter: bool
    # What has refused an earlier resume from this checkpoint ends the job too, if it shows again.
    keeps_refusal: bool

    # The next step may have begun before, so the log says how it compares with that execution.
    is_step_repeated: bool


def plan_resume(facts: ResumeFacts) -> ResumePlan:
    is_edited = facts.source is Source.EDITED
    is_same = facts.source is Source.SAME
    # The step may rightly differ if the user has edited the script, or has chosen this checkpoint.
    is_chosen = facts.is_rolled_back and facts.is_stored
    is_accepted = is_edited or is_chosen
    follows_failure = not (facts.is_stored or facts.is_last_save)

    script_start = ScriptStart.UNCHANGED
    if facts.was_restored:
        script_start = ScriptStart.RESTORED
    elif facts.has_other_counters:
        script_start = ScriptStart.OWN_RESUME

    are_values_explained = facts.has_other_draws or facts.has_other_command or facts.starts_later

    return ResumePlan(
        starts_again=facts.has_other_values and facts.has_other_draws,
        warns_of_other_values=facts.has_other_values and not are_values_explained,
        script_start=script_start,
        is_setup_unchanged=facts.was_restored or not facts.starts_later,
        applies_edits=facts.is_other_job or facts.has_other_ranks,
        are_edits_meant=facts.is_other_job,
        may_have_other_schedule=facts.has_other_command,
        warns_of_edits=is_same and not facts.has_other_command,
        # The change may be the purpose of the edit, and the resume would undo it.
        refuses_changed_tensors=facts.is_other_job and (is_edited or facts.has_other_options),
        # An edited script may do without that state.
        refuses_incomplete=not is_edited,
        refuses_other_split=not facts.is_rolled_back,
        # The script has then skipped the loop of a complete stage.
        refuses_other_loop=is_same and facts.is_stage_complete,
        # A script may only be passing through a stage, or restarting in the code after its loop.
        refuses_no_step=facts.is_other_job and not facts.is_stage_complete,
        refuses_other_step=not is_accepted,
        refuses_lower_counter=is_same and not is_accepted,
        keeps_refusal=not is_chosen,
        is_step_repeated=follows_failure or facts.has_got_further,
    )
