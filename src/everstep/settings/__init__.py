"""Parses and validates arguments, options and environment variables. It imports no torch.

Begin with config.py. spelling.py reads the values that people type.
"""
