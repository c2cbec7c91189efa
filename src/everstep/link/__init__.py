"""The link to a lighthouse: an authenticated WebSocket that carries MessagePack messages.

The lighthouse is the server that coordinates a job. Its clients are the replica groups (*members*)
and the `everstep run` process of each node (the *agent*).

- `codec` turns messages into frames and back, and `auth` is the handshake. Neither does any I/O.
- `client` keeps one link to a lighthouse open, and `server` accepts many.
- `driver` runs a state machine of `core/` on an event loop, with one timer.
- `node` and `seat` connect a node's agent to its rendezvous.
- `operate` and `subscribe` query a lighthouse over HTTP.
- `local_lighthouses` finds the lighthouses that run on this machine.
"""
