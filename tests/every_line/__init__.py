"""A fault at every line of three ordinary scripts, judged from outside (docs/testing.md)."""
