"""Scripts that are put together from habits by a seed, and judged beside their undisturbed runs."""
