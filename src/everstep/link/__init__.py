"""The link to a lighthouse: an authenticated WebSocket that carries MessagePack messages.

The files here are the clients that other packages use. Begin with driver.py, which runs a state
machine of core/ on an event loop. node.py and group_assignment.py connect an agent to its
rendezvous, operate.py sends an operator's requests, and subscribe.py follows a job's events.
"""
