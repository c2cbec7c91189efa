"""Finds, saves and restores what the script's loop carries from one iteration to the next.

A *place* is a variable of the script, or an attribute or item within one. A variable is *live* if
the script may read it before it assigns it again, and only live variables are searched. A *mark*
records what a place held when the loop began. A place is saved once it differs from its mark, so
everything else keeps the value that the next job gives it.

A place is *carried* if it is live at the head of the outermost loop. The others are assigned by the
code at the start of each epoch. A resume runs that code again, so their marks are taken when the
inner loop begins.

*Data* is a value that a resume can make by itself, such as a number, a tensor or a list of those.
Only the script can make a loader, a loss or a scheduler. Such an object is *late* if the loop has
made it, and a resume is refused unless the script makes it again.

Read the files in this order:

    found_state.py   the calls that the loop and the session make
    search.py        puts the following parts together
    variables.py     the live variables of the script's frames
    places.py        the places within a value
    changes.py       walks through the places, and compares them with their marks
    saving.py        what a save has of each place
    record.py        the stored description of those entries
    restoring.py     puts them back
    rules.py         which values belong to one job, and how a value is made

Replica groups use that through copier.py. value_copies.py copies a value at a step's boundary, and
copy_format.py has the bytes that the groups send.

They use these:

    kinds.py         what the search does with each class
    passed.py        what the passed objects cover already
    fingerprints.py  notices that a value has changed
    new_optimizers.py  makes an optimizer again that the loop has made
    views.py         lets a restored tensor share its memory with a module again
    guards.py        whether the block behind a flag must run again after a resume
    unsaved.py       notices iterators and libraries' objects that have moved
    iterators.py     how far a generator or an iterator has come
    suspects.py      the restored variables that may have caused an error
    temporaries.py   values that seem live only because the bytecode ignores conditions
    comparison.py    which differences in a repeated step prove a resume wrong
    rate_counters.py whether the learning rate follows the script's own count of steps
    library_loop.py  a library's trainer that runs the loop, and was not passed
    messages.py      the texts of the log and the errors
    liveness.py      proves from bytecode which variables are live
    script.py        tells the script from its libraries, and finds the code that its loop may run
    source.py        the assignments in one of the script's files
    self_test.py     whether this Python allows the search

Frames are read and written only through state/inspection/frames.py. The bytecode and the source are
analyzed without torch.
"""
