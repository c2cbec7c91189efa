"""A model of a checkpoint directory's life, over the real code of storage/ and of the commands.

It needs no processes, and time passes only when the code sleeps. A job
has one node. test_directory_model.py runs it.

    bucket.py   a bucket that can be slow or away, and the clock
    job.py      the agent's real inventory and writers, driven as the workers would drive them
    oracle.py   what the user expects of one stage
    machine.py  the actions, and the checks
"""
