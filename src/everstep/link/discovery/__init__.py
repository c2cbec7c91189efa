"""What this machine remembers of its user's jobs, in files.

Begin with local_lighthouses.py.
"""
