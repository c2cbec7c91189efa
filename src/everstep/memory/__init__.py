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
    memory_session.py   one training on one rank; the loops and the trainers' adapters use it
    saver.py            the background thread, which agrees with the others on when to save or stop
    committer.py        copies, verifies, replicates and commits one checkpoint
    resume.py           agrees on a checkpoint after a restart, and fetches the missing parts
    stored.py           claims the directory, and loads a checkpoint from there

These deal with the script:

    options.py          its arguments
    errors.py           the errors that it gets
    script_changes.py   keeps the settings that it changes after `restore()`
    script_saves.py     waits for its asynchronous saves
    stop_signal.py      turns SIGTERM into a stop
    health.py           whether its state is worth saving
    export.py           finds the stored checkpoint for `read()`
    objects.py          reads and loads the state of the script's objects
    contents/           what is stored for each kind of object and value
    merge.py            reads the objects of all ranks in one process
    optimizer_steps.py  notices optimizer steps, and gradients that no step has used yet
    random_state.py     the states of random number generators
    loaders/            continues a range or a loader at a position
    step_check.py       compares the first repeated steps with their first execution
    norms.py            the norms of a step's gradients and weights, for that comparison
    ddp_check.py        warns if DDP's parameters differ between the ranks
    forgotten.py        warns about objects that the script has not passed

These deal with the nodes:

    connect.py          finds the agent and the other ranks
    memory_schedule.py  the step of the next save
    host_memory.py      whether the nodes have room
    state_files.py      copies tensors into a checkpoint's files, and back
    buffers.py          the files themselves
    buffer_sets.py      which of them the next save may overwrite
    pinning.py          lets a GPU write to them directly
    peers.py            the connections between ranks
    transfer.py         sends a part over one
    agent_client.py     the connection to the agent

The rules that need no I/O are in core/memory/, and the directory is in storage/.
"""
