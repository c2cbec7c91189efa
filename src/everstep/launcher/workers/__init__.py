"""Starts, watches and ends the processes of this node.

Begin with workers.py. starter.py makes a start quick, and report.py says why a worker has failed.

A *start* is one life of a group's workers. A *standby* is an interpreter that has been started in
advance. To *fence* a worker is to kill it because the job has gone on without it.
"""
