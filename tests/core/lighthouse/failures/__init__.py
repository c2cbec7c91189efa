"""Tests of src/everstep/core/lighthouse/failures/."""
