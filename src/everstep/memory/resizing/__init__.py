"""Resumes a checkpoint on another number of ranks than have saved it, which is a *resize*.

So is a resume on the same ranks whose modules are sharded in another way.

The ranks that have saved it are the *former* ranks. Each one's part has a *home*: the new rank
whose node fetches, verifies and replicates it (core/memory/parts.py). The former ranks that are at
home on a rank are its *predecessors*. A rank's *origin* is its first predecessor, or the nearest
former rank if it has none.

A rank takes the state and the position of its origin, and changes each value by one rule:

    a shard of a tensor or of an optimizer's state    is read from the former ranks that had it
    a value that `per_rank` names                     is combined as that says
    a generator that differed between the ranks       continues, or gets a new seed
    any other value                                   must have been equal on all former ranks

Read the files in this order:

    sizes.py           what a session does about its number of ranks
    resize.py          one resize, from the comparison to the loaded state
    former_rank.py     reads a former rank's state, by byte ranges
    survey.py          compares the former ranks
    obstacles.py       objects that can never be resized
    per_rank.py        the rules of `per_rank`
    rule_advice.py     suggests such rules, and finds their typos
    rank_schedules.py  a scheduler that accelerate steps once for each rank
    resharding.py      reads this rank's shards
    shard_plan.py      which former shards overlap a new one
    zero_partitions.py does the same for DeepSpeed's flat buffers
    generators.py      the random number generators
    increments.py      notices counters that depend on the number of ranks
    trees.py           walks through a saved state

The position in a loader is converted in loaders/conversion.py.
"""
