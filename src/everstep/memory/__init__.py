"""In-memory checkpoints for scripts that keep torch's own process group, DDP or FSDP2.

Each rank copies its state into files that exist only in memory. The node's agent holds them open
(launcher/workers/memory_keeper.py), so they outlive the workers. The workers do everything else.

A checkpoint consists of *parts*, each in one file. The tensors that are equal on all ranks are the
*shared state*. Every node holds it once, and each of the node's ranks copies one *slice* of it. The
rest of a rank's state is its own part, of which another node holds a *replica*.

Read the files in this order:

    checkpointer.py     the public class
    training.py         follows the script's loops, and saves or restores between iterations
    saver.py            verifies, replicates and commits a checkpoint in the background
    resume.py           agrees on a checkpoint after a restart, and fetches the missing parts

These serve them:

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
    schedule.py         the step of the next save
    host_memory.py      whether the nodes have room
    state_files.py      copies tensors into a checkpoint's files, and back
    buffers.py          the files themselves
    pinning.py          lets a GPU write to them directly
    peers.py            the connections between ranks
    agent.py            the connection to the agent

The rules that need no I/O are in core/memory/.
"""
