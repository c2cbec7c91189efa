"""Tests of the commands for operators, and of what they print."""
