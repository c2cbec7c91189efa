"""Tests of src/everstep/core/status/."""
