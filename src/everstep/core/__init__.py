"""The protocol as pure state machines: no clock, socket, thread, environment or randomness.

Time and identifiers come in as arguments; messages to send come out as return values.

Begin with types.py for the protocol's nouns, and then messages.py. The words of the whole project
are in docs/internals/architecture.md.

- An *effect* is an instruction that a state machine returns to its *shell*, the code that does I/O.
- A *nonce* is the random id of a process.
- A *holder* is a member that has the training state.
- The Notice of a failure round *freezes* the members: they abort their collectives and wait.
- The id of a quorum or of a failure round is a pair: an *epoch*, which grows with each start of the
  lighthouse, and a sequence number.
- A *branch* is the sequence of quorums that led to a training state. The ids that were skipped on
  the way to a new epoch are a *gap* in it (branches.py).
- A group is *missed* if the job waits for it, because it may hold training state that the quorum
  lacks. It is *stateless* if it is known to hold none.
"""
