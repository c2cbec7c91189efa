"""Tests of src/everstep/launcher/reports/."""
