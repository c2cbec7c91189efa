"""How a job's agents elect one of them to run the lighthouse, and replicate its journal.

Begin with raft_cluster.py. raft.py is Raft itself, and messages.py has what the agents send.

In this folder a *cluster* is always the Raft cluster, and the *leader* is the voter that runs the
lighthouse. An *entry* is one of Raft's log.
"""
