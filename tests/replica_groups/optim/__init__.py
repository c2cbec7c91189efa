"""Tests of src/everstep/replica_groups/optim/."""
