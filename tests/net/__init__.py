"""Tests of src/everstep/net/: frames, their server, and sockets in forked processes."""
