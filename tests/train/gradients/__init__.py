"""Tests of src/everstep/train/gradients/."""
