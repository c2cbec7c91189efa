"""Tests of src/everstep/engine/step/."""
