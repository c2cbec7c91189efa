"""Writes, reads and deletes a Checkpointer's files. docs/reference/checkpointer.md lists them.

Begin with files.py, and then saving.py. A *part* is the bytes of one value or shard in a data file.

| file | subject |
|---|---|
| storage.py | calls to a disk or an object store, which are tried again when they fail |
| files.py | the names of a checkpoint's files, and the contents of those that Everstep adds |
| dcp_format.py | torch.distributed.checkpoint's format |
| tree.py | splits a state into its tensors and a tree of the rest, and rebuilds it |
| slices.py | which rank saves a tensor that all ranks of the group hold |
| host_copies.py | the copy into host memory, for which the training waits |
| shared_folder.py | checks at a job's start that all groups see the same folder |
| late_group.py | checks that for a group that joins later |
| ownership.py | which job may write and delete in a folder that several jobs use |
| succession.py | when a start resumes from the subfolder of a job that did not own the folder |
| saving.py | how the ranks of a group write one checkpoint |
| background.py, time_limit.py | the threads that run a save, and its timeout |
| reading.py, resuming.py | how one checkpoint is read and checked; which one a job begins with |
| converted.py | resumes from what a converted script or `manager.epochs()` of an earlier release has stored |
| finite.py, bad_marks.py | why a resume skips a checkpoint: NaN, or weights that have differed |
| export.py | reads all ranks' state in one process, for `everstep export` |
| rollback.py | what `everstep rollback` does in the folder |
| election.py | which of several groups saves a step in an emergency |
| pruning.py | what is deleted |
| schedule.py | when a checkpoint is due |
| final.py | `everstep-final-*`, which an agent writes if the script has not saved its result |
| plain_dcp.py | refuses a directory with trained weights that no job can resume from |
| agent_reports.py | what `everstep run` is told of the last save |
"""
