"""Tests of another batch size, and of another number of ranks."""
