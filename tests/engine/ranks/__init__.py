"""Tests of src/everstep/engine/ranks/."""
