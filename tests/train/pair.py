"""Former names of tests/kit/groups.py. New tests import from there."""

from tests.kit.groups import DEADLINE_S, Crash, run_groups

__all__ = ["DEADLINE_S", "Crash", "groups_of", "pair"]


def pair(script):
    return tuple(groups_of(2, script))


def groups_of(count, script, min_replicas=1, **options):
    return run_groups(count, script, job_id="pair", min_replicas=min_replicas, **options)
