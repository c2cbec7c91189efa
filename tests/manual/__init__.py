"""Tests that the manual and the examples are correct, and that `everstep help` prints the manual."""
