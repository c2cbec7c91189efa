"""Tests of `everstep demo`."""
