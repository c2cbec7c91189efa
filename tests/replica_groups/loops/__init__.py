"""Tests that run common training loops under both Everstep and torch's DDP, and compare them."""
