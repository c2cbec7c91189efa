"""What the trainers' adapters for in-memory checkpoints share.

Every adapter works in the same way:

- It saves when the trainer has read the first batch of a step. The previous step's evaluation and
  disk checkpoint are complete by then.
- It saves the tensors that the rank holds. The trainer's own save would gather them.
- After a restart it loads twice. The first load replaces the trainer's read from disk, and the
  trainer then begins the checkpoint's epoch. The second comes at the point of the save, and undoes
  what the trainer's hooks have done on the way there.

Read the files in this order:

    steps.py        drives the MemorySession of everstep.memory from a trainer's steps
    loader.py       takes the place of a training loader, so that its position is known
    start_hooks.py  keeps a setting that the next job's hooks set differently
    named_checkpoint.py  whether the user has chosen one of the trainer's own checkpoints
    output_files.py follows the trainer's own files, such as its best checkpoint
    attributes.py   warns about state in a trainer's subclass that is not saved

The adapters are the files memory.py in the trainers' folders. With the files memory_*.py beside
it, each has all the private names that are used of its trainer.
"""
