"""Lets one replica group write a file for all, for `manager.save`. The write survives its death.

The members are those of an evaluation (evaluation_peers.py), and try in their order. The *writer*
tells the others when it begins, and then how the write has ended. They wait for that as long as the
writer lives, since a large file may take minutes. If it dies or fails, the next member writes.

Members need not agree on a death. At worst the file is written twice, with the same contents.
"""

import logging
import math
from collections.abc import Callable

from everstep.replica_groups.engine.evaluation.evaluation import SHARE_TIMEOUT_S
from everstep.replica_groups.engine.evaluation.evaluation_peers import EvaluationPeers
from everstep.replica_groups.engine.member.runtime import MemberRuntime

# If this many members have failed, the cause is not a single node.
FAILURES_MAX = 2
_NOT_CALLED = (
    "group %s has not called manager.save() within %g s, so it would not take over the write. Call "
    "it on every rank, and not only under `manager.is_main`"
)

log = logging.getLogger("everstep")


def write_jointly(runtime: MemberRuntime, peers: EvaluationPeers, write: Callable[[], str]) -> str:
    """Return why the file is not written, or "". `write` makes one attempt, and returns the same."""
    failure = _in_turns(peers, write) if runtime.group_rank == 0 else ""
    if runtime.group_peers is None:
        return failure
    return runtime.group_peers.gather(failure.encode(), peers.settle_after_failure)[0].decode()


def _in_turns(peers: EvaluationPeers, write: Callable[[], str]) -> str:
    failures = []
    for writer in range(peers.share_count):
        is_own_turn = writer == peers.own_number
        failure = _write(peers, write) if is_own_turn else _wait_for(peers, writer)
        if failure == "":
            return ""
        if failure is not None:
            failures.append(failure)
        if len(failures) == FAILURES_MAX:
            break
    return next(iter(failures), "")


def _write(peers: EvaluationPeers, write: Callable[[], str]) -> str:
    number = peers.own_number
    others = [it for it in range(len(peers.members)) if it != number]
    present = peers.exchange(f"begun {number}", b"", others, SHARE_TIMEOUT_S)
    absent = [it for it in others if it not in present]
    if late := [it for it in absent if it < peers.share_count and peers.is_alive(it)]:
        log.warning(_NOT_CALLED, peers.members[late[0]].replica_id, SHARE_TIMEOUT_S)
    failure = write()
    peers.exchange(f"ended {number}", failure.encode(), present, SHARE_TIMEOUT_S)
    # One of these may have come just as the wait for it ended.
    peers.exchange(f"ended {number}", failure.encode(), absent, timeout_s=0.0)
    return failure


def _wait_for(peers: EvaluationPeers, writer: int) -> str | None:
    """Return the result of this member's `write`, or None if it has died."""
    has_begun = peers.exchange(f"begun {writer}", b"", [writer], SHARE_TIMEOUT_S)
    if has_begun and (answers := peers.exchange(f"ended {writer}", b"", [writer], math.inf)):
        return answers[writer].decode()
    # A writer that lives has gone on without this member, which has come too late or too early.
    return "" if peers.is_alive(writer) else None
