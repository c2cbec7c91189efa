"""Parses and validates arguments, options and environment variables. It imports no torch."""
