"""In-memory checkpoints for scripts that keep torch's own process group, DDP or FSDP2.

Each rank copies its state into files that exist only in memory. The node's agent holds them open
(launcher/workers/memory_server.py), so they outlive the workers. It also writes them to the
directory, if there is one. The workers do everything else.

A checkpoint consists of *parts*, each in one file. The tensors that are equal on all ranks are the
*shared state*. Every node holds it once, and each of the node's ranks copies one *slice* of it. The
rest of a rank's state is its own part, of which another node, if there is one, holds a *replica*.

Read the files in this order:

    checkpointer.py     the public class
    outermost_loop.py   follows the script's loops, and saves or restores between iterations
    resumer.py          begins a training, and resumes it; the trainers' adapters use it too
    memory_session.py   then counts its steps, and saves

They use these:

    script_loop.py      the iterator that the script gets, which notices a `break`
    loop_sites.py       whether a later loop is a training stage of its own
    stage.py            what the resumer, the session and the loop share
    saved.py            what a checkpoint has besides the objects
    saving/             saves checkpoints in the background
    resuming/           chooses one after a restart or in the next job, and loads it
    resizing/           loads one that another number of ranks has saved
    skipping/           drops the data of steps that fail
    options.py          the script's arguments
    errors.py           the errors that it gets
    stop_signal.py      turns the agent's signals into a stop
    broken_weights.py   ends a training whose weights are NaN, or differ between the ranks
    script_state.py     connects the search for the script's variables (state/found/) with a session
    setup_files.py      saves the files that the setup overwrites and the loop writes
    text_files.py       finds the script's open objects for those files
    live_state.py       the script's objects (state/objects.py) with their unused gradients
    optimizer_steps.py  notices optimizer steps, and gradients that no step has used yet
    other_optimizers.py follows those that the script has made later
    unseen_updates.py   notices a loop that trains without either, and without `memory.step()`
    loaders/            continues a range or a loader at a position
    state_files.py      copies tensors into a checkpoint's files, and back
    loaded_tensors.py   spares a second load the tensors that have not changed
    nodes/              those files, and the connections to the agent and the other ranks
    checks/             whether a state is worth saving, and whether a resume was exact
    export.py           finds the stored checkpoint for `read()`
    merge.py            reads the objects of all ranks in one process
    host_reader.py      reads only those bytes of a rank's files that merge.py needs

The rules that need no I/O are in core/memory/, and the directory is in storage/.
"""
