"""The subcommands of `everstep`: their options, and what they print. cli.py is the entry point.

Begin with declaration.py, which says how a subcommand is declared.
"""
