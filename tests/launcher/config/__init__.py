"""Tests of src/everstep/launcher/config/."""
