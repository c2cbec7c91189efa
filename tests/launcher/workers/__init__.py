"""Tests of src/everstep/launcher/workers/."""
