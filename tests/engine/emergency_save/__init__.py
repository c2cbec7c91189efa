"""Tests of src/everstep/engine/emergency_save/."""
