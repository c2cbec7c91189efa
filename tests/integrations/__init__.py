"""Tests of Everstep with trainers, data libraries, torchrun and torchft's API."""
