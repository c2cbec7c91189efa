"""Tests of src/everstep/engine/."""
