"""An emergency save writes a checkpoint, so its tests have the fixtures of those."""

from tests.replica_groups.checkpoints.conftest import faulty, no_last_line

__all__ = ["faulty", "no_last_line"]
