"""Tests of src/everstep/launcher/health/."""
