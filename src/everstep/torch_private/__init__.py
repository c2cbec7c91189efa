"""Wraps the private and undocumented APIs of torch that Everstep needs.

So this is the folder to read when a new release of torch breaks Everstep. Each file names the
private names that it uses, and says why the public ones do not serve. They were checked with
torch 2.16. No other file imports a private name of torch, but a few spell one out: see the end.

The code that patches torch's modules and classes is here too, apart from the campaign's probe.py.
What a Manager needs is undone at its end, except for dcp_defaults.py.

    patches.py           replaces a function for as long as somebody needs that
    c10d_functions.py    changes what a function of torch.distributed does
    backends.py          a Gloo or NCCL group for one quorum, and its operations
    group_registry.py    lets scripts pass a group of Everstep's to torch's collectives
    collective_hook.py   reports the script's collectives on its default group
    script_groups.py     aborts, destroys and numbers the process groups that the script has made
    group_timeout.py     the timeout that the script has given to its default group
    script_stores.py     lets a wait for one of the script's TCPStores be interrupted
    backward.py          callbacks at the end of a backward pass, and passes within passes
    modules.py           the parameters and the state of a module, also under FSDP1
    tensors.py           copies and moves tensors, and notices writes to them
    subclasses.py        the parts of sparse tensors, and a DTensor around a local tensor
    streams.py           looks up and switches the current CUDA stream
    tracing.py           keeps our code out of `torch.compile` and of `torch.func` transforms
    dcp_metadata.py      an entry in the index of a torch.distributed.checkpoint
    dcp_defaults.py      lets `dcp.load` read a state that an earlier release has saved
    save_hooks.py        notices that the script saves tensors
    new_schedulers.py    notes the learning-rate schedulers that the script makes
    schedulers.py        the private attributes of those schedulers
    optimizer_steps.py   one hook before the steps of all optimizers, for all Managers
    loader_errors.py     recognises a DataLoader's errors, and wraps its handler of SIGCHLD
    loaders.py           tells whether a DataLoader can be recreated from its settings
    stateful_loader.py   skips the indices of torchdata's StatefulDataLoader
    wrapper_prefix.py    the prefix `module.` in the state dict of a wrapped module
    numa.py              the CPUs that are near each GPU

These private names are used outside this folder.

Our classes define them, because torch or a script looks for them there:

    _device_types, _get_backend             replica_groups/members_group.py
    _set_static_graph                       replica_groups/gradients/ddp_face.py
    _step_supports_amp_scaling              replica_groups/optimizer.py

They are attributes or keys of objects that torch or the script hands over:

    _ddp_params_and_buffers_to_ignore       replica_groups/ddp.py
    _ddp_params_and_buffers_to_ignore       replica_groups/engine/ranks/inner_parallelism.py
    _ddp_params_and_buffers_to_ignore       replica_groups/engine/reductions/module_buffers.py
    _ddp_params_and_buffers_to_ignore       replica_groups/gradients/ddp_face.py
    _ddp_params_and_buffers_to_ignore       integrations/torchtitan/trainer.py
    _extra_state                            state/module_state.py, state/fit.py
    _extra_state                            replica_groups/engine/state/late_entries.py
    _metadata                               state/layout.py, state/manifest.py

They are text in code that must not import torch, and so cannot import this folder:

    _disable_dynamo                         monitor/step_hook.py
    _C, _distributed_c10d                   monitor/flight_recorder.py
    distributed_c10d._world                 monitor/flight_recorder.py
    _dump_fr_trace_json                     monitor/flight_recorder.py
    _dump_nccl_trace_json                   monitor/flight_recorder.py
    _dynamo                                 core/import_plan.py
    _lazy_call                              launcher/standby.py, monitor/start_seed.py
    _engine_run_backward, _run_ddp_forward  core/hangs/stacks.py
"""

import torch

from everstep.settings.torch_version import check_torch

# Check torch's version first, before a module imports a name that an unsupported torch lacks.
check_torch(torch)
