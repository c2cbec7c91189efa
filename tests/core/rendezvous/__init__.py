"""Tests of src/everstep/core/rendezvous/."""
