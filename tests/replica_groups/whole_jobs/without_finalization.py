"""Runs a script of plain torch, and exits without finalizing Python.

A thread of Gloo may free its last tensor while Python finalizes, and that aborts the process:
https://github.com/pytorch/pytorch/issues/190489
"""

import os
import runpy
import sys

del sys.argv[0]
sys.path[0] = os.path.dirname(sys.argv[0])
runpy.run_path(sys.argv[0], run_name="__main__")
sys.stdout.flush()
os._exit(0)
