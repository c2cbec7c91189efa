"""Warns the author of a script of mistakes with which the job continues.

Begin with advice.py.
"""
