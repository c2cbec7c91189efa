"""Tests of src/everstep/engine/state/."""
