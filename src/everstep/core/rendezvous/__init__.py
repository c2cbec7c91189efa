"""How nodes agree on who takes part in a rendezvous round, and with which ranks.

Begin with rendezvous.py, which is the lighthouse's side. node.py is a node's side.

In this folder a "round" is always a rendezvous round, never a failure round of a quorum.

- The *last call* is the wait for more nodes once `min_nodes` are here.
- A rendezvous that is *closed* forms no more rounds, for example because all its nodes have
  finished.
- A node is *idle* if it gets into no round of its own group, because that group is full or has too
  few nodes.
"""
