"""The lighthouse's side of the protocol, for one job.

Begin with lighthouse.py, which receives each event and hands it on to a folder here.
"""
