"""Tests of in-memory checkpoints."""
