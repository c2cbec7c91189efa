"""A fault at every line of four ordinary scripts, judged from outside (docs/internals/testing.md)."""
