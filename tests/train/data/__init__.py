"""Tests of src/everstep/train/data/."""
