"""Tests of src/everstep/engine/member/."""
