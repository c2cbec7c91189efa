"""Turns the command line of `everstep run` into JobSettings.

Begin with settings.py. option_table.py defines each option, and options.py finds its value.
endpoints.py says where the nodes of a job find each other.
"""
