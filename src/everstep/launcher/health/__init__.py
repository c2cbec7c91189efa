"""Checks this machine, and tells the cluster's scheduler if it is bad.

Begin with exclusion.py. node_health.py has the checks, and cordon.py tells the scheduler.

To *cordon* a node is to have the scheduler give it no further work.
"""
