"""Keeps the ranks of one replica group equal, if each holds a copy of the model.

Begin with rank_layout.py, which finds out what the ranks hold. copied_gradients.py averages their
gradients.

Ranks hold *copies* if each has the whole module, and *parts* if it is sharded over them.
"""
