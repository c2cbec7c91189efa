"""Tests of src/everstep/replica_groups/, and of real replica groups under faults."""
