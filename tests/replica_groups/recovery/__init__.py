"""Tests of the state transfer from donors to a joiner."""
