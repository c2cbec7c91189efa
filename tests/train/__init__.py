"""Tests of src/everstep/train/: gradients, optimizers, data and checkpoints in a native loop."""
