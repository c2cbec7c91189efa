"""Drives one step through its reductions, the vote, and any failures.

Begin with stepper.py, whose one loop makes the moves that the member's machine asks for. voter.py
casts the vote.

An *attempt* is one try at a step. A *move* is what the machine tells the training thread to do
next. A *ballot* is what one rank says of an attempt, and the *vote* combines the members' ballots.
"""
