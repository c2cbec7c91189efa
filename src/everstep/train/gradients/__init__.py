"""The hooks behind `es.DistributedDataParallel`, which hand the gradients to the Engine.

Begin with reducer.py. shared_buffers.py does the same for buffers, such as BatchNorm's.

To *overlap* is to reduce buckets while the backward pass still runs.
"""
