"""Detects ranks that hang, and chooses the timeouts for that."""
