"""Reads the script's loaders, and continues them at the checkpoint's batch after a restart.

A *reader* reads one *pass* through a loader. A *bookmark* is its position between two reads. To
*seek* is to open the loader at a bookmark. To *read forward* is to load and discard batches.

Nothing here knows the script's loops, so the trainers' adapters use it too. Read in this order:

    reader_bookmark.py   what a checkpoint stores of a reader
    factory.py           picks the reader for a loader
    reader.py            the reader for any iterable, which reads forward. The others extend it:
    map_reader.py        a map-style DataLoader skips indices
    stateful_reader.py   a loader with `state_dict()` loads its state
    torchdata_reader.py  a StatefulDataLoader whose state is only a count
    worker_stream_reader.py  a DataLoader whose workers read a shuffled Hugging Face stream
    prepared_reader.py   a loader from `accelerator.prepare()`
    wrapper_reader.py    a loader within a logger's generator or a progress bar
    position_tracker.py  gives a reader's position when the save comes after the read
    iterators.py         the iterators of `memory.iter()`
    read_changes.py      what a read changes in the script's objects, such as a stream's position
    read_ahead.py        notices such a position that is ahead of the loop
    thread_reads.py      notices a thread that prefetches from a passed stream
    next_pass.py         what the last epoch leaves for a later job that adds epochs
    worker_seeds.py      the seed that a validation loader's persistent workers draw once
    splits.py            the indices of the script's Subsets

These serve them:

    batching.py          the position in samples, and the batches that follow it
    conversion.py        converts a bookmark to another batch size or number of ranks
    torchdata_rest.py    gives those batches to a StatefulDataLoader
    unseeded_shuffle.py  keeps accelerate's order if a job goes to or from a single rank
    stream_advice.py     explains why a shuffled Hugging Face stream is read again
    context.py           what the readers of one checkpointer share
    range_reader.py      the reader for `memory.steps()`
    parts.py             the generators and epoch counters of a loader's sampler and dataset
    loader_copy.py       a DataLoader whose workers report their generators
    tracked_loader.py    the proxy through which a trainer or a wrapper reads
    watcher.py           tells a reader which batches are skipped
    worker_deaths.py     finds the batch that has crashed a worker
    libraries.py         recognizes the loaders and datasets of other libraries
    progress.py          shows that reading forward advances
"""
