"""Guesses where the iterations begin in a script that has none of Everstep's loops.

Such a script loops over `range()`, or `while manager.current_step() < n`, as torchft's scripts do.
A script that these guesses get wrong should use one of our loops. engine/guesses.py imports them
only for a script that needs them.

Begin with guesser.py.
"""
