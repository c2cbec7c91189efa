"""Saves checkpoints while the script trains.

Read the files in this order:

    saver.py            the background thread, which agrees with the others on when to save or stop
    committer.py        copies, verifies, replicates and commits one checkpoint
    memory_schedule.py  the step of the next save
    joint_check.py      checks the weights of all ranks, while the training waits
    patience.py         how long the training waits for other ranks
    buffer_sets.py      which files the next save may overwrite
    host_memory.py      whether the nodes have room
    script_saves.py     waits for the script's asynchronous saves
    watched_saves.py    notices the script's own checkpoints, after which a save is due
"""
