"""Tests of the command that injects faults into a user's job and checks the result."""
