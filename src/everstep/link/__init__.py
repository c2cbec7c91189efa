"""The link to a lighthouse: an authenticated WebSocket that carries MessagePack messages.

The lighthouse is the server that coordinates a job. Its clients are the replica groups (*members*)
and the `everstep run` process of each node (the *agent*).

- `codec` turns messages into frames and back, and `auth` is the handshake. Neither does any I/O.
- `dial` opens one link, `client` keeps one open, and `server` accepts many. `pem_files` loads their
  TLS certificates. `traffic`, `retries` and `outage_log` are parts of `client`.
- `driver` runs a state machine of `core/` on an event loop, with one timer.
- `node` and `seat` connect a node's agent to its rendezvous. `node_advice` has their warnings.
- `operate`, `subscribe` and `subscription` query a lighthouse over HTTP, through `http_requests`.
- `local_lighthouses`, `local_jobs` and `known_nodes` find jobs through files on this machine.

The package also has connections that do not lead to a lighthouse:

- `group_channel` connects a replica group's leader to its followers.
- `letters` connects the agents to each other under failover, with the help of `endpoint_names`.
- `path_watch` probes the hosts of other groups while a collective takes long.
- `notify` sends notifications to a webhook or a command.
"""
