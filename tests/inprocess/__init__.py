"""Tests of `es.restartable` functions on real ranks."""
