"""The lighthouse's side of the protocol, for one job.

Begin with lighthouse.py, which receives each event and hands it on to a folder here.

In the prose, "state" is the training state: the weights and all that goes with them. A variable
`state` is the JobState, which is what the lighthouse knows of the job. A round is a failure round.

- The *known* members are those of the current quorum and of all outstanding proposals.
- A *suspect* is a member against which there is evidence of a failure. A member is *stuck* if it is
  alive, but keeps the others waiting for too long.
- A *newcomer* is a member in its first steps, which may be slow because it compiles.
- A *leaver* is a member that was asked to leave. A member is *departed* if it has said Goodbye, but
  is still known.
- When all members are leavers, they are the job's *last members*. A *successor* is a group that
  joins in time to fetch their state.
"""
