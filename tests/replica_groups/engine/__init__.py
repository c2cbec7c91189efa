"""Tests of src/everstep/replica_groups/engine/: how a worker steps, joins and saves behind `es.Manager`."""
