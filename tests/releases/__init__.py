"""Tests of what earlier releases have stored, of the last release's manual, and of mixed releases.

record.py writes the records, and describes them.
"""
