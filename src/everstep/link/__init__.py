"""The link to a lighthouse: an authenticated WebSocket that carries MessagePack messages.

The lighthouse is the server that coordinates a job. Its clients are the replica groups (*members*)
and the `everstep run` process of each node (the *agent*).

The files here are the clients that other packages use. node.py and group_assignment.py connect an
agent to its rendezvous, operate.py and subscribe.py query a lighthouse, and driver.py runs a state
machine of core/ on an event loop.
"""
