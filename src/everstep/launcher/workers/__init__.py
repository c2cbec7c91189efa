"""Starts, watches and ends the processes of this node.

Begin with workers.py. starter.py makes a start quick, and report.py says why a worker has failed.

A worker that raises an exception writes it to its *error file*. Its *last words* are the end of its
output, which is shown if it dies.
"""
