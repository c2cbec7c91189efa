"""Tests of src/everstep/engine/evaluation/."""
