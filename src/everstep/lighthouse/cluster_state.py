"""Under failover, stores a job's state by replicating it among the job's nodes with Raft.

A record counts as written once a majority of the voters (core/failover/) holds it. A message that
depends on a new record is sent only after that is written. So a leader that is cut off from the
majority sends no such message.

A ClusterState lasts for one Raft term of one leader. It is used like a StateDir or an EtcdState,
which store the records in a directory or in etcd.
"""

import asyncio
from collections.abc import Callable

from everstep.core.failover.raft import Raft
from everstep.core.messages import JournalRecord


class ClusterState:
    """Stores the job's record while `raft` leads this term. Create it on the cluster's event loop.

    `propose` adds a record to Raft's log. Call `settle_writes` after each event that the cluster
    has handled, since any of them may commit a write or end the lead.
    """

    def __init__(self, raft: Raft, propose: Callable[[JournalRecord], None]) -> None:
        self._raft = raft
        self._term = raft.term
        self._propose = propose
        self._loop = asyncio.get_running_loop()
        self._is_closed = False
        # The writes that wait for a majority, by their index in Raft's log.
        self._pending_writes: dict[int, asyncio.Future[None]] = {}

    @property
    def leads(self) -> bool:
        return not self._is_closed and self._raft.leads and self._raft.term == self._term

    def journal(self, job_id: str) -> ClusterJournal:  # noqa: ARG002 - a cluster has one job
        # Each entry of Raft's log holds the whole record, so Raft keeps only the newest entry.
        entry = self._raft.entry
        why_lost = "it was lost with most of the voters" if entry.is_record_lost else ""
        return ClusterJournal(self, entry.record, why_lost)

    def settle_writes(self) -> None:
        """Complete the writes that Raft has committed. If the lead is lost, fail all writes."""
        for index in list(self._pending_writes):
            if not self.leads:
                self._pending_writes.pop(index).set_exception(_deposed_error())
            elif index <= self._raft.committed:
                self._pending_writes.pop(index).set_result(None)

    def close(self) -> None:
        self._is_closed = True
        self.settle_writes()

    def write(self, record: JournalRecord) -> None:
        """Block until a majority of the voters has the record.

        Raises OSError if this node loses the lead first. Do not call it on the event loop's thread.
        """
        asyncio.run_coroutine_threadsafe(self._write(record), self._loop).result()

    async def _write(self, record: JournalRecord) -> None:
        if not self.leads:
            raise _deposed_error()
        # Register the future first: with a single voter, `_propose` commits the entry and calls
        # `settle_writes` before it returns.
        next_index = self._raft.entry.index + 1
        written = self._pending_writes[next_index] = self._loop.create_future()
        self._propose(record)
        await written


class ClusterJournal:
    """The job's journal, as the voters replicate it. It is used like a `journal.Journal`."""

    # The advice for the operator if a write fails.
    remedy = "check the other nodes"

    def __init__(self, state: ClusterState, record: JournalRecord | None, why_lost: str) -> None:
        self._state = state
        self._record = record
        # This is "" unless the job's record was lost.
        self.why_lost = why_lost

    def load(self) -> JournalRecord | None:
        return self._record

    def write(self, record: JournalRecord) -> None:
        """Replicate the record. Raises OSError if this node no longer leads."""
        self._state.write(record)

    def __str__(self) -> str:
        """Say where the journal is kept. The log shows this text if a write fails."""
        return "with the voters"


def _deposed_error() -> OSError:
    return OSError("this node is no longer the leader")
