"""Tests of src/everstep/core/: the state machines, driven event by event."""
