"""Tests that take real replica groups through kills, freezes, partitions and lighthouse outages."""
