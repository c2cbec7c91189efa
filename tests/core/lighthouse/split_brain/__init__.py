"""Tests of src/everstep/core/lighthouse/split_brain/."""
