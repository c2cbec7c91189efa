"""Finds the job's lighthouse, or runs it within this agent.

Begin with embedded.py. failover.py does the same where the agents elect who runs it.
"""
