"""Tests of src/everstep/launcher/hosting/."""
