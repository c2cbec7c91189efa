"""`everstep checkpoints` and `everstep export`, for the directories of both checkpointers.

Neither changes anything in the directory, so both may run beside the training.

    commands.py   their options
    listing.py    finds the checkpoints, verifies them, and prints the table. It needs torch only for
                  an es.Checkpointer's (of_replica_groups.py). summaries.py has the rows.
    export.py     chooses a checkpoint and its objects, and reads them
    formats.py    writes them as safetensors, a torch file or a DCP checkpoint
    shards.py     divides them among several safetensors files
    casting.py    changes their dtype
    lora.py       finds the LoRA adapters in a model's state
    scratch.py    keeps the tensors in temporary files, so that the model need not fit in memory
    progress.py   shows how far a long read or write has come
"""
