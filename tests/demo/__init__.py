"""The job of `everstep demo`."""
