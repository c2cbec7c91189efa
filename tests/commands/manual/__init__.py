"""Tests that the manual and the examples are correct, and that `everstep help` prints each page."""
