"""Tests that give malformed input to everything that reads from a peer, a file or a variable."""
