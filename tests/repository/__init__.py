"""The repository as a whole: its layers, its distributions, its benchmarks and `make test`."""
