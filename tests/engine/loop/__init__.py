"""Tests of src/everstep/engine/loop/."""
