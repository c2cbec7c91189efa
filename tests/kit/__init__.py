"""What tests of training are written with: a loop, and groups that run it (docs/testing.md)."""
