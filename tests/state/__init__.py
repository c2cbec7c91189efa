"""Tests of what both modes share: a script's objects and values come back as they were."""
