"""Tests of compatibility with earlier releases, and the records of those releases."""
