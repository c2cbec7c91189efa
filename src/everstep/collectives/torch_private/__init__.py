"""Wraps the private and undocumented APIs of torch that Everstep needs.

So this is the folder to read when a new release of torch breaks Everstep. Each file names the
private names that it uses, and says why the public ones do not serve. They were checked with
torch 2.13. The only file outside this folder that uses such a name is monitor/step_hook.py.

All code that replaces something of torch's is here too, apart from campaign/probe.py. What a
Manager needs is undone at its end, except for dcp_defaults.py.

    patches.py           replaces a function for as long as somebody needs that
    backends.py          a Gloo or NCCL group for one quorum, and its operations
    group_registry.py    lets scripts pass a group of Everstep's to torch's collectives
    collective_hook.py   reports the script's collectives on its default group
    script_groups.py     aborts, destroys and numbers the process groups that the script has made
    script_stores.py     lets a wait for one of the script's TCPStores be interrupted
    backward.py          callbacks at the end of a backward pass, and passes within passes
    modules.py           the parameters and the state of a module, also under FSDP1
    tensors.py           copies and moves tensors, and notices writes to them
    tracing.py           keeps our code out of `torch.compile` and of `torch.func` transforms
    dcp_metadata.py      an entry in the index of a torch.distributed.checkpoint
    dcp_calls.py         intercepts the script's `dcp.save` and `dcp.load`
    dcp_defaults.py      lets `dcp.load` read a state that an earlier release has saved
    new_schedulers.py    notes the learning-rate schedulers that the script makes
    schedulers.py        the private attributes of those schedulers
    optimizer_steps.py   one hook before the steps of all optimizers, for all Managers
    loader_errors.py     recognises a DataLoader's errors, and wraps its handler of SIGCHLD
    numa.py              the CPUs that are near each GPU
"""
