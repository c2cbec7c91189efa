"""The hooks behind `es.DistributedDataParallel`, which hand the gradients to the Engine.

Begin with reducer.py. shared_buffers.py does the same for buffers, such as BatchNorm's.

A bucket (engine/reductions/) is *launched* when its reduction begins. To *overlap* is to launch
buckets while the backward pass still runs.
"""
