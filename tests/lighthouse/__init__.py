"""Tests of the lighthouse's server: its HTTP API, journal, metrics and dashboard."""
