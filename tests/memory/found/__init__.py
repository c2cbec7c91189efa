"""Tests of the search for the variables that a script's loop changes."""
