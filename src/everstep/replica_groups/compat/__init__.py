"""Keeps the Manager's former methods, and loops that use none of Everstep's iterators, working."""
