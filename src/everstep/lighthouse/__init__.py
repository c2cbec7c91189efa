"""The lighthouse as a server. Its decisions are made in `core/lighthouse` and `core/rendezvous`.

- `app` is the aiohttp app, and `listener` serves it on one port.
- `jobs` and `rendezvous` pass each link's messages to the right state machine, which `job` runs.
- `journal` stores what must survive a restart in files, and `etcd` stores it in etcd.
- `failover` lets any agent run it, behind a `door`, with the journal in `council_state`.
- `event_stream` and `site` show the jobs to programs and to people.
"""
