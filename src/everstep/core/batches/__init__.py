"""Which samples a job has trained on, and what becomes of a batch with which a group has failed.

Begin with suspect_batches.py, which has rules B1 to B7 of docs/internals/protocol.md. A failed
batch is tried on another group. A fault that moves with the batch is the data's, and one that stays
is the machine's.

After an abort or a death the members hold an *inquiry*: each rank gives its *report*, and all
derive the same *resolution* from those. A *case* is a suspect batch that awaits its second try. A
fault is *fatal* if it has ended its group. A batch is *set aside* while nobody may try it, and
*skipped* if nobody will. A *source* is a sampler or a loader of Everstep's.
"""
