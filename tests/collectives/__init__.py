"""Tests of src/everstep/collectives/: process groups, stores and votes."""
