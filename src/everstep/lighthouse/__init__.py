"""The lighthouse as a server. Its decisions are made in `core/lighthouse` and `core/rendezvous`.

Begin with app.py, and then jobs.py.

- `app` is the aiohttp app, and `http_api` has its routes. `own_port` binds its port, and `listener`
  serves it.
- `jobs` passes the messages of replica groups to their job's state machine. `rendezvous` does the
  same for the messages of nodes. `job` runs one such state machine.
- `journal` stores what must survive a restart in files, and `etcd` stores it in etcd, through
  `etcd_client`. `journal_formats` encodes it.
- `orders` passes an operator's requests on to the agents. `same_user` recognises requests of the
  lighthouse's own user.
- `failover` lets the lighthouse run in any agent, and `proxy` forwards to it. `cluster_links`
  connects the agents, and `cluster_state` replicates the journal among them.
- `event_stream` and `dashboard` show the jobs to programs and to people. `metrics` serves
  Prometheus, and `announcer` sends the alarms.

A job is *served* while the lighthouse runs its state machine. The lighthouse may *drop* an idle
job, and then no longer serves it.
"""
