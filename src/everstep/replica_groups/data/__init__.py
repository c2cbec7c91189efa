"""Decides which replica group draws which sample, or reads which shard.

Begin with sampler_progress.py for `es.DistributedSampler`, and with shard_queue.py for
`es.ShardedLoader`.

The sampler's words:

- *Positions* number the samples of all epochs in a row. A *block* is the positions of one batch.
- A group's samples are split into *shares*, usually one for each of its ranks.
- A step deals its blocks out in turn to the shares of all groups. A share's place in that order is
  its *slot*, so 3 groups with 4 shares each have 12 slots.
- A *hole* is a position that is not committed, although later ones are.
- With `global_batch_size`, the blocks that a step has lacked are *owed*. Later steps make up for
  them with *extra* blocks.
- A job is *exact* if its weights are those of an undisturbed run, up to rounding.

The loader's words:

- A group's *slot* is its number among the readers of a step.
- Its *path* is the shards that it may read in that step: its current one, and the one that follows
  if that ends.
- A *stand-in* is a batch whose gradients do not count. A group gets one if no batch is ready.
- A *batch set* is one batch for each reading rank of a group.
"""
