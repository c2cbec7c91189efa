"""Follows a converted script, which has called `es.init_process_group()`.

Begin with world.py.
"""
