"""Tests of `everstep run`, with real processes."""
