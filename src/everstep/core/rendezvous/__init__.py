"""How nodes agree on who takes part in a rendezvous round, and with which ranks.

In this folder a "round" is always a rendezvous round, never a failure round of a quorum.
"""
