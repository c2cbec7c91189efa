"""Decides which replica group draws which sample, or reads which shard.

Begin with sample_stream.py for `es.DistributedSampler`, and with shard_queue.py for
`es.ShardedLoader`.
"""
