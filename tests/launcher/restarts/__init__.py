"""Tests of jobs without replica groups that restart on several nodes or on a spare."""
