"""Tests of src/everstep/engine/rescue/."""
