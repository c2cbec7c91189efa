"""Tests of what the whole package shares: importing, logging and error reporting."""
