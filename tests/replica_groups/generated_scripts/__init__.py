"""Tests that generate training scripts from a seed, and compare runs with and without faults."""
