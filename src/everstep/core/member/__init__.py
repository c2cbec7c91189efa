"""A member's side of the protocol: steps, votes, and the handling of failures.

Begin with replica.py. leader.py and follower.py extend it for groups of several ranks.

Labels such as T1, L8 and P3 name rules in docs/internals/protocol.md. T rules run on the training
thread, L rules on the link thread, and P rules concern learners.

- A *move* is what the machine tells the training thread to do next. By an *event* the process tells
  the machine what has happened.
- A *rank* is a process of one group. A *quorum rank* is a group's position in the quorum.
- A *ballot* is one rank's yes or no to an attempt, with a record of how it has computed the step.
  The ballots of a group's ranks make up the group's *vote*.
- A member is *frozen* from the lighthouse's Notice until its Grant. It accepts no result of a
  collective, and aborts the running ones unless `proactive_recovery` is off.
- A failure that it has reported itself is *pending* until the lighthouse decides.
- The *barrier* is the first collective of a new quorum, in which the members compare their states.
- A member is *settled* once it has passed the barrier and has a `lineage`, so that it can reduce
  and vote. A joiner gets its `lineage` when it has received the state, or begins to catch up.
- It is *without state* (`holds_state` is False) if it has no `lineage`. So is a learner, whose
  `lineage` only says which step it follows.
- A learner's *stage* says how far it has got with copying the state. Once it has dropped out, it
  defers its next join until its script begins another iteration.
- A group is *relieved* if the others have finished the job while it is still in its loop. It leaves
  instead of voting.
"""
