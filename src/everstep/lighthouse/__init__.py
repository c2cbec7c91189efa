"""The lighthouse as a server. Its decisions are made in `core/lighthouse` and `core/rendezvous`.

The lighthouse coordinates a job: it decides which replica groups train together. A *link* is a
client's WebSocket to it, and a *journal* is the stored record from which it resumes a job.

- `app` is the aiohttp app, and `http_api` has its routes. `own_port` binds its port, and `listener`
  serves it.
- `jobs` passes the messages of replica groups to their job's state machine. `rendezvous` does the
  same for the messages of nodes. `job` runs one such state machine.
- `journal` stores what must survive a restart in files, and `etcd` stores it in etcd, through
  `etcd_client`. `journal_formats` encodes it.
- `orders` passes an operator's requests on to the agents. `same_user` recognises requests of the
  lighthouse's own user.
- `failover` lets the lighthouse run in any *agent*, which is a node's `everstep run`. `proxy` is
  the agent's port that forwards to the lighthouse. `cluster_state` replicates the journal among
  agents.
- `event_stream` and `site` show the jobs to programs and to people. `metrics` serves Prometheus,
  and `announcer` sends the alarms.
"""
