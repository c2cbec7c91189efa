"""Tests of src/everstep/core/restarts/."""
