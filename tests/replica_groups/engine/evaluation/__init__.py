"""Tests of src/everstep/replica_groups/engine/evaluation/."""
