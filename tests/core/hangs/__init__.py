"""Tests of src/everstep/core/hangs/."""
