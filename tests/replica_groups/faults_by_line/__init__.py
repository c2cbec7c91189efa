"""Tests that inject a fault before each line of a training script, and check the job's output."""
