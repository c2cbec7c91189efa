"""Tests of replica groups in which each of several ranks holds a full copy of the model."""
