"""Tests of src/everstep/link/websocket/."""
