"""Checks of a recorded job against the invariants, and the tests of those checks."""
