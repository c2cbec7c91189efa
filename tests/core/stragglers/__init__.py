"""Tests of core/stragglers/, on simulated ranks."""
