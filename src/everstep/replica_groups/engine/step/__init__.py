"""Drives one step through its reductions, the vote, and any failures.

Begin with stepper.py, whose one loop makes the moves that the member's machine asks for. voter.py
casts the vote.

The words of the machine, such as move and ballot, are in core/member/__init__.py.
"""
