"""The processes that the benchmarks start, and the modules that they share."""
