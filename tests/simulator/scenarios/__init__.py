"""The tests that run in the simulator, and the seeds that have found a bug."""
