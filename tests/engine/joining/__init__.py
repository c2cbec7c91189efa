"""Tests of src/everstep/engine/joining/."""
