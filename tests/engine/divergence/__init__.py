"""Tests of src/everstep/engine/divergence/."""
