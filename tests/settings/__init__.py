"""Tests of how arguments, options and environment variables become validated settings."""
