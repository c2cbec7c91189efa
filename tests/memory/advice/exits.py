"""The exits with code 90 or 93 that a running training can meet, for docs/reference/exit-codes.md.

test_remedies.py fails if a row of remedies.py ends a job and no exit names that row.
test_coverage.py fails if a source file raises an error of `FINAL_ERRORS` and no exit names that file.
"""

import dataclasses

# These exceptions end a job with 90 or 93 by themselves. Any other ConfigError leads to 90.
FINAL_ERRORS = ("JobRefused", "ReplicasDiffer", "Diverged", "CannotTrain")


@dataclasses.dataclass(frozen=True)
class Exit:
    code: int
    # These two are Markdown, with links relative to docs/reference/.
    cause: str
    remedy: str
    # These rows of remedies.py follow the remedy. "|" separates their names.
    followed_by: str = ""
    # These source files raise the error. Spaces separate their names.
    raised_in: str = ""


OF_EVERY_JOB = [
    Exit(
        93,
        "`--max-restarts` is used up, or [restarts would not help](failures.md#when-restarts-stop).",
        "Fix the script's error that the log shows.",
    ),
    Exit(
        93,
        "Another node, or a script's `ShutdownWorkload` request, has stopped the job.",
        "Read that node's log.",
    ),
    Exit(
        90,
        "The script uses a feature that [was removed](../../CHANGELOG.md#converted-scripts-are-retired).",
        "Port the script.",
        raised_in="settings/removed.py",
    ),
]

OF_LOOPS = [
    Exit(
        93,
        "The weights [turn NaN, or differ between DDP's ranks](memory-broken-weights.md), again after "
        "a resume. If the ranks differ from the start, the code is 90.",
        "Lower the learning rate, roll back, or pass `max_skips`. Change the weights alike on all "
        "ranks. If the values are intended, pass `check_weights=`.",
        "allow infinite weights|allow ranks that differ|call the DDP wrapper",
        "memory/broken_weights.py",
    ),
    Exit(
        93,
        "Bad data cannot be [skipped](memory-skipped-data.md), since `max_skips` is used up, or a stream "
        "has raised the error.",
        "Repair the samples in place, or raise `max_skips`. Catch a stream's error within the stream.",
        "catch an error within a stream",
        "memory/skipping/skips.py",
    ),
    Exit(
        90,
        "A skip is impossible: restarts are off, Everstep does not see rank 0's batches, or Lightning "
        "has several training loaders.",
        "Allow a restart. Wrap the source of the batches, as in `memory.iter((next_batch() for _ in "
        'itertools.count()), seek="none")`. Under Lightning, do without skips.',
        "show the batches for skipping",
    ),
    Exit(
        90,
        "The loop changes the weights without a passed optimizer's `step()`, or an optimizer's state "
        "would be lost.",
        "Pass each optimizer that the loop uses, or call `memory.step()` after each update.",
        "pass the optimizer that steps|pass a second optimizer|pass a wrapped optimizer",
    ),
    Exit(
        90,
        "A resume could not hold [an iterator's position](memory-loaders.md#loops-that-call-next).",
        "Create it with `memory.iter()` before the loop, in the same order at every start. Put a "
        "prefetcher inside that call.",
        "let Everstep make the iterator|create the iterator before the loop|ignore an iterator"
        "|repeat a loader with Everstep's iterator|do not interleave loops|put a prefetcher inside"
        "|put a prefetcher inside the loop|create the same iterators|call next() on the iterator"
        "|pass an object with next_batch()|read a passed stream in the loop"
        "|do not pass a prefetched stream",
    ),
    Exit(
        90,
        "A loader reads ahead in a stream that [the script positions]"
        "(memory-loaders.md#scripts-that-position-their-own-data).",
        "Advance the position in the loop's body.",
        "advance a position that was read ahead in the body",
    ),
    Exit(
        90,
        "A passed object has a value that [cannot be saved](memory-objects.md#values-within-them).",
        "Give the object a `state_dict()` that leaves the value out, or pass the value under a name "
        "of its own.",
        "keep a number in a dict|leave a file out of a state|pass a sampler by itself"
        "|flatten a tensor subclass",
    ),
    Exit(
        90,
        "A restart could not tell two [stages](memory-stages.md) apart, or a second loop trains "
        "without being a stage.",
        "Give each checkpointer its own `name`. Write each training loop, and any loop around it, "
        "with `memory.epochs()` or `memory.steps()`. Enter every loop at every start.",
        "name each training|count the rounds with epochs()|count the rounds with steps()"
        "|make a second loop a stage|enter a stage that is done",
    ),
]

OF_RESUMES = [
    Exit(
        90,
        "The loop makes a loader, a loss or a scheduler only once, as with `epoch == 5`.",
        "Make it before the loop, or after a resume too, as with `epoch >= 5 and scheduler is None`.",
        "create a late object before the loop|let a line run after a resume|ignore a late object"
        "|create a module before the loop",
    ),
    Exit(
        90,
        "The loop has added or removed a hook, or replaced a layer, and the resumed loop does not.",
        "If that block is safe to run again, name its flag in `ignore=`.",
        "run a block again|let a hook's line run after a resume",
    ),
    Exit(
        90,
        "The resume gives a [wrong learning rate or counter]"
        "(memory-objects.md#the-check-of-the-repeated-steps).",
        "Compute the value from the loop's own numbers. If the rate follows a sum of durations, name "
        "that sum in `restore=`.",
        "compute the rate from the loop's numbers|set a counter from the loop's numbers"
        "|compute the rate from the epoch|ignore a counter of each job",
    ),
    Exit(
        90,
        "A restored variable ends the loop at once, as a limit on each job's steps does.",
        "If it belongs to one job, name it in `ignore=`.",
        "ignore a limit for each job",
    ),
    Exit(
        90,
        "A [split of the data](memory-loaders.md#splits-without-a-seed) that was too large to be saved "
        "differs.",
        "Seed the split as the last job did.",
        "seed a large split",
    ),
    Exit(
        90,
        "The script's [objects differ](memory-objects.md#if-the-objects-differ) from the checkpoint's.",
        "Undo the change, or name the object in `optional=`. To unfreeze layers, call "
        "`add_param_group()`.",
        "make a new object optional|add a later group before the loop|add a group to unfreeze layers",
    ),
    Exit(
        90,
        "An edited script changes a tensor [after `restore()`](memory-edits.md#changes-after-restore).",
        "Change it inside the loop, or only if `restore()` returns False.",
        "change a tensor only for a new training",
    ),
    Exit(
        90,
        "An [edited schedule or setting](memory-edits.md#how-does-an-edit-apply) cannot be applied, or "
        "a Lightning hook raises in the resume.",
        "Undo the edit, or fix the hook.",
    ),
    Exit(
        90,
        "The training has [finished](memory-resume.md#finished-trainings), or has no step left.",
        "Ask for more steps, or pass `allow_finished=True` or a new directory.",
        "extend a finished training|load a finished training",
    ),
    Exit(
        90,
        "The directory has [another experiment](memory-resume.md#another-experiment), or a stage that "
        "[builds on outdated weights](memory-stages.md#stages-that-build-on-each-other).",
        "Pass a new directory, or run the command that the message gives.",
    ),
    Exit(
        90,
        "The nodes do not share the directory, a different job runs in it, or the "
        "[bucket](buckets.md), its library or a permission is missing.",
        "Fix the storage, or stop the other job.",
    ),
    Exit(
        90,
        "No intact checkpoint is left, or the one that a rollback has chosen is gone or does not fit.",
        "Restore the files from a backup, or run `everstep rollback` again.",
    ),
]

OF_RESIZES = [
    Exit(
        90,
        "The world size differs from the checkpoint's.",
        "Pass `resizable=True`, or go back to the earlier size.",
        "allow the resize",
    ),
    Exit(
        90,
        "A value differs between the ranks, and has no rule.",
        "Add the `per_rank=` that the message suggests.",
        "sum a passed meter|sum a total and its count in a dict|take the parameters of rank 0",
    ),
    Exit(
        90,
        "The position in the data cannot be converted to the new ranks or the new batch size.",
        'Keep the whole job\'s position in a passed dict, or pass `seek="rewind"` to begin the epoch '
        "again.",
        "keep a stream's position in a dict|advance a position of workers in the body"
        "|begin the epoch again|let Everstep read a passed loader|seed accelerate's sampler"
        "|derive the batch sizes of several loaders",
    ),
    Exit(
        90,
        "The schedule would give [other learning rates]"
        "(memory-edits.md#what-if-an-epoch-has-a-different-number-of-steps).",
        "Derive the batch size from the world size. Under accelerate, multiply the schedule's lengths "
        "by the number of ranks.",
        "keep a scheduler's pace|multiply a schedule under accelerate"
        "|change the accumulation together with a length",
    ),
    Exit(
        90,
        "The model's layout [cannot be resharded](../guides/resize.md#what-happens-to-the-state).",
        "Keep the earlier size. In place of FSDP1, use `fully_shard`.",
        "use fully_shard",
    ),
]

OF_REPLICA_GROUPS = [
    Exit(
        93,
        "The [weights differ](failures.md#weights-that-differ) between the groups, or between the "
        "copies within a group.",
        "Register the state that affects the weights, and change them alike on all ranks. Otherwise "
        "test the machine.",
        raised_in="replica_groups/engine/member/runtime.py replica_groups/engine/ranks/copies.py "
        "replica_groups/engine/step/stepper.py",
    ),
    Exit(
        93,
        "The job has [skipped too many batches](../guides/bad-data.md#too-many-skips), or its steps or "
        "DiLoCo's averages keep aborting.",
        "Repair the data, lower the learning rate, or roll back.",
        raised_in="replica_groups/engine/suspects/diagnosis.py replica_groups/diloco_finite.py",
    ),
    Exit(
        93,
        "The main rank [keeps raising the same error](failures.md#a-group-that-keeps-failing), or the "
        "script exits with an error code [after the loop](failures.md#after-the-loop).",
        "Fix the script.",
    ),
    Exit(
        90,
        "Gradients would bypass Everstep, since a module or an optimizer is not wrapped.",
        "Wrap [each of them](loops.md#several-optimizers).",
    ),
    Exit(
        90,
        "The groups, or a group's ranks, differ in their size, their objects or their operations.",
        "Start the same script with the same options everywhere, and "
        "[change the model at the same step](loops.md#change-the-model-while-the-job-runs).",
    ),
    Exit(
        90,
        "A group's ranks have different weights, and may hold [copies or parts]"
        "(process-groups.md#copies-or-parts).",
        "Pass `ranks=` to the wrapper.",
        raised_in="replica_groups/engine/ranks/rank_layout.py",
    ),
    Exit(
        90,
        "A variable is a large copy of the weights, or cannot be restored.",
        "[Register it](loops.md#registered-state), or name it in `ignore=`.",
    ),
    Exit(
        90,
        "The groups do not see the same directory, or its checkpoint is of [another script or "
        "experiment](checkpointer.md#resume).",
        "Give each experiment its own shared directory. To use a finished training's weights, pass "
        "`allow_finished=True`.",
        raised_in="replica_groups/checkpoints/shared_folder.py "
        "replica_groups/engine/saving/other_experiment.py",
    ),
    Exit(
        90,
        "An `es.restartable` function would begin at step 0 with trained weights.",
        "Build the model inside the function.",
        raised_in="replica_groups/engine/loop/retried_weights.py",
    ),
]

# The keys name the generated parts of the page.
EXITS = {
    "exits_of_every_job": OF_EVERY_JOB,
    "exits_of_loops": OF_LOOPS,
    "exits_of_resumes": OF_RESUMES,
    "exits_of_resizes": OF_RESIZES,
    "exits_of_replica_groups": OF_REPLICA_GROUPS,
}
ALL_EXITS = [it for rows in EXITS.values() for it in rows]

# These rows of remedies.py correct a call or an argument, so their job never trains.
BEFORE_TRAINING = (
    "begin the process group first",
    "restore before the loop",
    "pass DeepSpeed's engine",
    "turn off a feature of DeepSpeed",
)
LISTED = {name for it in ALL_EXITS for name in it.followed_by.split("|") if name}
LISTED |= set(BEFORE_TRAINING)
