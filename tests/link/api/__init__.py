"""Tests of src/everstep/link/api/."""
