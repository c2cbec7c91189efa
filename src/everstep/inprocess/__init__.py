"""`everstep.restartable` ends a training function and calls it again within its process.

Begin with restartable.py. interrupt.py ends a running function.
"""
