"""The manual and the examples are true, and `everstep help` prints the manual."""
