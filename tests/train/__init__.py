"""Tests of src/everstep/replica_groups/: gradients, optimizers, data and checkpoints in a native loop."""
