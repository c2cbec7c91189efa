"""Tests of src/everstep/core/member/."""
