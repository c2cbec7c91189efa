"""Test infrastructure that is not about training: processes, waiting, servers and leak checks."""
