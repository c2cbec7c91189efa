"""Defines what travels in a step, in a form that can be sent again after a failure.

Begin with reduction_log.py. buckets.py has the gradients, and header.py says who has contributed
them.

A *unit* is the reductions whose results the script gets at once, such as those of one backward
pass. A *bucket* is the gradients that are reduced in one operation. The *header* is a small
reduction that tells every member which samples each has put into the step.
"""
