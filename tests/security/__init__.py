"""Tests that a caller without the job's token can neither join nor disturb a job."""
