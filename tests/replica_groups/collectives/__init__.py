"""Tests of src/everstep/replica_groups/collectives/: process groups, stores and votes."""
