"""The launcher, `everstep run`, starts, watches and restarts the workers of a job.

The `everstep run` process on a node is called the *agent*. Begin reading with run.py and agent.py.
No module here imports torch, except for workers/store_host.py in its own process.
"""
