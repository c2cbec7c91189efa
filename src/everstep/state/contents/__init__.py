"""Turns the script's objects into plain values and tensors, and back, without pickle.

An *adapter* reads and loads the state of one kind of object. Anything but a plain value is stored
as a *tag*, which says what it was, and a *content*.

    tags.py         the tags, which are part of the stored format
    adapters.py     chooses an object's adapter, and checks that a load was complete
    modules.py      the adapters for modules, also under FSDP1 and ZeRO-3
    optimizers.py   the adapter for optimizers
    deepspeed.py    the adapter for a DeepSpeed engine
    megatron.py     what the states of Megatron's objects omit
    encoder.py      replaces the other values in a state with tags
    decoder.py      makes those values again
    references.py   finds the one stored copy of an object that occurs several times
    wrappers.py     matches keys if DDP or `torch.compile` was added or removed
    in_place.py     puts saved values into the script's own containers
    differences.py  names the tensors in which two states differ
    classes.py      the names and attributes of classes
    dtensors.py     describes and rebuilds a DTensor
    assembly.py     puts the ranks' shards of a tensor together
"""
