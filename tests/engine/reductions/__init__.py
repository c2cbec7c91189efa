"""Tests of src/everstep/engine/reductions/."""
