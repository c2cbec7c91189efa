"""Turns the command line of `everstep run` into JobSettings.

Begin with settings.py. option_table.py defines each option, and options.py finds its value.

`Endpoints` says where the nodes of a job find each other. Groups are *named* if the command line
says which this node runs, and *automatic* if the lighthouse assigns them.
"""
