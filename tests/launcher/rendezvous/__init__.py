"""Tests that take a rendezvous of real processes through failures."""
