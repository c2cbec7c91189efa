"""The launcher, `everstep run`, starts, watches and restarts the workers of a job.

Begin with run.py and agent.py. The agent's process does not import torch. workers/store_host.py and
standby.py do, but they run in child processes.

A *standby* is an interpreter that has imported libraries in advance, and waits to become a worker.
Groups are *named* if the command line says which this node runs, by `--replica-groups N` or
`--replica-group-id`, and *automatic* if the lighthouse assigns them.
"""
