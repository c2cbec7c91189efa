"""Whole jobs of real processes through kills, stops, partitions and outages of the lighthouse."""
