"""Tests of the connections from workers, agents and commands to the lighthouse."""
