"""Tests of jobs whose agents elect the lighthouse's node."""
