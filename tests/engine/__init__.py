"""Tests of src/everstep/engine/: how a worker steps, joins and saves behind `es.Manager`."""
