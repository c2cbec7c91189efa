"""Tests of the repository itself: import rules, distributions, benchmarks and the release check."""
