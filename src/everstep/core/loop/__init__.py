"""Knows where a script is in its loop: where groups may enter, and where a resume begins.

Begin with machine.py.

An *iteration boundary* is the start of an iteration that follows a step, with no gradients
accumulated. A new process can begin only there, so groups enter only there. Each state has a
*position*: a boundary, and how far the script had come since. A script that gets the state of a
later position runs up to it without effect, which is a *replay*.
"""
