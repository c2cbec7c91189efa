"""Tests of src/everstep/train/optim/."""
