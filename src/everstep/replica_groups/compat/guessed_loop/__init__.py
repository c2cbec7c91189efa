"""Guesses where the iterations begin in a script that has none of Everstep's loops.

Earlier releases let a script loop over `range()`, or `while manager.current_step() < n`, and these
guesses keep such programs working. They are frozen: a script that they get wrong should use one of
our loops. guesses.py imports them only for a script that needs them.

Begin with guesser.py.
"""
