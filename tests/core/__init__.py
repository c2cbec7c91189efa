"""Tests of src/everstep/core/: the state machines, without processes or torch."""
