"""The launcher, `everstep run`, starts, watches and restarts the workers of a job.

Begin with agent.py. No module here imports torch, except for store_host.py in its own process.
"""
