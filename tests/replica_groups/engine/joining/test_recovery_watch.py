"""What is told of a recovery while it runs: enough to see it, and never much."""

import threading
from collections.abc import Callable

import msgspec
import pytest

from everstep.core.recovery import RecoveryOutcome, RecoveryReport, merge_reports
from everstep.core.types import QuorumId
from everstep.recovery import Snapshot
from everstep.replica_groups.engine.joining.fetch_watch import reporting_progress
from everstep.replica_groups.recovery.http_fetch import Fetch
from everstep.state.manifest import CHUNK_BYTES_MIN
from tests.replica_groups.recovery.wires import (
    DEADLINE_S,
    Proxy,
    Running,
    fetching,
    serving,
    state_of,
)

FIRST = RecoveryReport(quorum_id=QuorumId(1, 2), step=3, transport="http")


def watched(
    fetch: Fetch, url: str, show: Callable[[RecoveryReport], object]
) -> Callable[[], dict[str, object]]:
    """`fetch.run`, with a watch on it."""

    def run() -> dict[str, object]:
        with reporting_progress(FIRST, {url: "0#1"}, fetch.report, show):
            return fetch.run()

    return run


@pytest.mark.soak
def test_a_fetch_is_told_at_its_start_while_it_lasts_and_at_its_end() -> None:
    told: list[RecoveryReport] = []
    is_seen = threading.Event()

    def show(report: RecoveryReport) -> None:
        told.append(report)
        if 0 < report.done_bytes < report.total_bytes and report.digest_errors:
            is_seen.set()

    def tamper(offset: int, data: bytes) -> bytes:
        if offset < 100_000 <= offset + len(data):
            return data[:-1] + bytes([data[-1] ^ 1])
        if offset > 600_000:  # beyond that nothing moves before what came so far was told
            assert is_seen.wait(DEADLINE_S)
        return data

    snapshot = Snapshot.lend(state_of(1.0), CHUNK_BYTES_MIN)
    with serving(snapshot) as (_, url), Proxy(url, tamper) as proxy:
        watched(fetching(proxy.url), proxy.url, show)()
    assert told[0] == RecoveryReport(quorum_id=FIRST.quorum_id, step=3, donors=("0#1",))
    assert {report.outcome for report in told[:-1]} == {RecoveryOutcome.FETCHING}
    end = told[-1]
    assert (end.outcome, end.done_bytes, end.total_bytes) == (
        RecoveryOutcome.DONE,
        1 << 20,
        1 << 20,
    )
    assert (end.digest_errors, end.transport, end.donors) == (1, "http", ("0#1",))
    assert end.bytes_per_s == round(end.done_bytes / end.seconds)


def test_a_fetch_that_fails_says_why_and_one_that_is_aborted_that_it_was_cut_short() -> None:
    told: list[RecoveryReport] = []
    aborted: list[RecoveryReport] = []
    refused = "http://127.0.0.1:1"
    with Running(_Watched(fetching(refused, retries=0), refused, told)) as running:  # type: ignore[arg-type]
        running.wait()
    assert told[-1].outcome is RecoveryOutcome.FAILED
    assert "Connection refused" in told[-1].detail
    assert told[-1].donors == ()
    with serving() as (_, url), Running(_Watched(fetching(url), url, aborted)) as running:  # type: ignore[arg-type]
        running.fetch.abort()
        running.wait()
    assert aborted[-1].outcome is RecoveryOutcome.CUT_SHORT


class _Watched:
    """A fetch, for `Running`."""

    def __init__(self, fetch: Fetch, url: str, told: list[RecoveryReport]) -> None:
        self.run = watched(fetch, url, told.append)
        self.abort = fetch.abort


def test_the_ranks_of_a_group_are_told_as_one_that_ends_with_the_last() -> None:
    done = RecoveryReport(
        quorum_id=QuorumId(1, 2),
        step=3,
        outcome=RecoveryOutcome.DONE,
        done_bytes=8,
        total_bytes=8,
        transport="http",
    )
    half = RecoveryReport(
        quorum_id=QuorumId(1, 2), step=3, done_bytes=4, total_bytes=8, transport="http", retries=1
    )
    stale = RecoveryReport(quorum_id=QuorumId(1, 1), step=1, outcome=RecoveryOutcome.FAILED)
    assert merge_reports([None], 2) is None
    early = merge_reports([None, done, stale], 2)
    assert early is not None
    assert (early.outcome, early.done_bytes) == (RecoveryOutcome.FETCHING, 8), (
        "the other rank is only late"
    )
    assert merge_reports([done, done], 2) == msgspec.structs.replace(
        done, done_bytes=16, total_bytes=16
    )
    both = merge_reports([done, half], 2)
    assert both is not None
    assert (both.outcome, both.done_bytes, both.total_bytes) == (RecoveryOutcome.FETCHING, 12, 16)
    assert (both.transport, both.retries) == ("http", 1)
