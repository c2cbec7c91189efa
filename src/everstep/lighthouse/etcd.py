"""Stores the jobs' state in etcd, and elects which of several lighthouses leads.

Two ideas of etcd matter here. A *lease* expires unless it is renewed, and etcd then deletes the
keys that are attached to it. The *revision* is a counter that rises with every change in etcd. Each
key remembers the revision in which it was created, and the one in which it was last modified.

The lighthouse that creates the key PREFIX/leader leads until that key's lease expires. The others
stand by. The leader also tracks the lease on its own clock, and sends nothing after it has expired.

A job's record is stored under the key PREFIX/jobs/JOB. Messages that depend on a record are sent
only after it is written, and only the leader can write it (`EtcdState.write`).

The requests go through etcd_client.py, in the JSON form of etcd's API.
"""

import asyncio
import base64
import concurrent.futures
import contextlib
import logging
import threading
import time
import zlib
from typing import Any, NamedTuple

from everstep.core.messages import JournalRecord
from everstep.errors import ConfigError
from everstep.lighthouse.etcd_client import Etcd, WrongSetup
from everstep.lighthouse.journal_formats import (
    FORMAT,
    RECORD_BYTES_MAX,
    TooNew,
    Unreadable,
    decode_record,
    encode_record,
    split_version,
)

# etcd grants leases in whole seconds, and none shorter than this. It may take half a second more to
# notice that one has ended.
LEASE_S = 2
RENEW_INTERVAL_S = 0.5
# A standby lighthouse polls the leader key.
POLL_INTERVAL_S = 0.2
# A new leader reads this many records with each request. The number is small, since each record may
# have 1.5 MB, and the answer must arrive within the client's REQUEST_TIMEOUT_S.
RECORDS_PER_PAGE = 4
# A record's write is tried this many times if its key has another revision than expected.
TRIES_MAX = 5

log = logging.getLogger("everstep.lighthouse")


class _StoredRecord(NamedTuple):
    """The value of a job's key, and the revision in which that was written."""

    value: str
    revision: str


# In etcd's comparisons, a key that does not exist has the revision 0.
_NO_RECORD = _StoredRecord(value="", revision="0")


class EtcdState:
    """The journals of all jobs in etcd, and this lighthouse's lease. Call `lead` first.

    Any thread may use `journal` and what it returns.
    """

    def __init__(self, url: str) -> None:
        """Parse `url`, the value of --state. Raises ConfigError if it or a PEM file is invalid."""
        self._etcd = Etcd(url)
        self._leader_key = _base64(f"{self._etcd.prefix}/leader")
        self._jobs_prefix = f"{self._etcd.prefix}/jobs/"
        self._lease = ""
        # The revision in which this lighthouse created the leader key. If the key has another
        # creation revision, or is gone, this lighthouse has lost the lead.
        self._election_revision = ""
        # When the lease expires, on the clock of `_now`.
        self._lease_deadline = 0.0
        # This is set when the state is closed, or when this lighthouse has lost the lead.
        self._stopped = threading.Event()
        self._records: dict[str, _StoredRecord] = {}
        self._executor = concurrent.futures.ThreadPoolExecutor(1, "everstep-lease")
        self._lease_renewal: concurrent.futures.Future[str] | None = None

    @property
    def leads(self) -> bool:
        """This turns False as soon as another lighthouse may lead. Any thread may read it."""
        return _now() < self._lease_deadline and not self._stopped.is_set()

    async def lead(self, address: str) -> None:
        """Wait until this lighthouse leads. Raises ConfigError if etcd's setup locks it out.

        `address` is this lighthouse's own. The standby lighthouses show it in their logs.
        """
        await asyncio.wrap_future(self._executor.submit(self._wait_until_elected, address))
        self._lease_renewal = self._executor.submit(self._keep_lease)

    async def deposed(self) -> str:
        """Wait until this lighthouse no longer leads, and return the reason."""
        assert self._lease_renewal is not None, "lead first"
        return await asyncio.shield(asyncio.wrap_future(self._lease_renewal))

    def journal(self, job_id: str) -> EtcdJournal:
        return EtcdJournal(self, job_id)

    def close(self) -> None:
        """Give the lease back, so that the next lighthouse leads at once."""
        self._stopped.set()
        self._executor.shutdown()

    # ---- records

    def read(self, job_id: str) -> JournalRecord | None:
        """Return the job's record, as it was found at the election or has been written since.

        Raises ConfigError for a record that this release cannot read. Only that job is refused.
        """
        value = self._records.get(job_id, _NO_RECORD).value
        return _unpacked(value, job_id) if value else None

    def write(self, job_id: str, record: JournalRecord) -> None:
        """Write the job's record if this lighthouse still leads.

        Raises OSError if it is not certain that the record was written. For each job, only one
        thread may call this at a time.
        """
        key = _base64(self._jobs_prefix + job_id)
        value = _packed(record)
        # etcd writes the record only under two conditions:
        # - The leader key is still ours. So a lighthouse whose lease has expired cannot write.
        # - The record is still the one that we know. So a request that was delayed in the network
        #   cannot overwrite a newer record.
        # Otherwise etcd returns both keys, which shows which condition has failed.
        read_both = [{"request_range": {"key": self._leader_key}}, {"request_range": {"key": key}}]
        for _ in range(TRIES_MAX):
            revision = self._records.get(job_id, _NO_RECORD).revision
            conditions = [
                {
                    "key": self._leader_key,
                    "target": "CREATE",
                    "create_revision": self._election_revision,
                },
                {"key": key, "target": "MOD", "mod_revision": revision},
            ]
            put = {"request_put": {"key": key, "value": value}}
            answer = self._etcd.call(
                "kv/txn", {"compare": conditions, "success": [put], "failure": read_both}
            )
            if answer.get("succeeded"):
                self._records[job_id] = _StoredRecord(value, answer["header"]["revision"])
                return
            leader, found = (_single_key(each["response_range"]) for each in answer["responses"])
            if leader.get("create_revision") != self._election_revision:
                self._stopped.set()
                raise OSError("another lighthouse is the leader")
            # We still lead, so it is the record that has changed: etcd has executed an earlier
            # write of ours, whose answer was lost. Note the record's revision, and try again.
            self._records[job_id] = _StoredRecord(
                found.get("value", ""), found.get("mod_revision", "0")
            )
        raise OSError(f"another process is writing to {self._jobs_prefix}{job_id}")

    # ---- the lease, on a thread of its own

    def _wait_until_elected(self, address: str) -> None:
        """Block until this lighthouse leads and has read the records, or until it is closed."""
        last_logged = ""
        while not self._stopped.is_set():
            try:
                found = _single_key(self._etcd.call("kv/range", {"key": self._leader_key}))
                if encoded_leader := found.get("value", ""):
                    leader = base64.b64decode(encoded_leader).decode(errors="replace")
                    message = f"the lighthouse at {leader} is the leader; this one is on standby"
                elif self._try_to_lead(address):
                    self._read_all()
                    return
                else:
                    continue  # another one was faster
            except WrongSetup as error:
                raise ConfigError(f"--state: {error}") from error
            except OSError as error:
                message = f"no answer from etcd at {self._etcd.where}: {error}; retrying"
            if message != last_logged:
                log.warning("%s", message)
                last_logged = message
            self._stopped.wait(POLL_INTERVAL_S)

    def _try_to_lead(self, address: str) -> bool:
        """Try to create the leader's key under a new lease, and return whether that succeeded."""
        requested_at = _now()
        self._lease = self._etcd.call("lease/grant", {"TTL": str(LEASE_S)})["ID"]
        is_free = {"key": self._leader_key, "target": "CREATE", "create_revision": "0"}
        put = {
            "request_put": {
                "key": self._leader_key,
                "value": _base64(address),
                "lease": self._lease,
            }
        }
        answer = self._etcd.call("kv/txn", {"compare": [is_free], "success": [put]})
        if not answer.get("succeeded"):
            return False  # the lease ends by itself
        self._election_revision = answer["header"]["revision"]
        # Count from before the request, so that the lease expires locally no later than in etcd.
        self._lease_deadline = requested_at + LEASE_S
        return True

    def _read_all(self) -> None:
        """Read the records of all jobs in pages, and renew the lease after each page.

        Raises OSError if a request fails.
        """
        self._records.clear()
        key = self._jobs_prefix
        # The range ends at the first key that sorts after all keys with the prefix. For the prefix
        # "everstep/jobs/" that is "everstep/jobs0", since "0" follows "/" in ASCII.
        end = self._jobs_prefix[:-1] + chr(ord("/") + 1)
        while True:
            page_request = {
                "key": _base64(key),
                "range_end": _base64(end),
                "limit": str(RECORDS_PER_PAGE),
            }
            answer = self._etcd.call("kv/range", page_request)
            for found in answer.get("kvs", []):
                key = base64.b64decode(found["key"]).decode()
                job_id = key.removeprefix(self._jobs_prefix)
                self._records[job_id] = _StoredRecord(found["value"], found["mod_revision"])
            self._renew()
            if not answer.get("more"):
                return
            # The next page begins right after the last key of this one.
            key += "\0"

    def _renew(self) -> None:
        """Renew the lease. Raises OSError if that fails, and then the lease may have expired."""
        requested_at = _now()
        answer = self._etcd.call("lease/keepalive", {"ID": self._lease})
        # If the answer comes after our own deadline, `leads` is False, and this lighthouse has been
        # dropping its outgoing messages. So the lead ends even if etcd has renewed the lease.
        if not self.leads or _has_expired_in_etcd(answer):
            self._stopped.set()
            raise OSError("its lease had expired")
        self._lease_deadline = requested_at + LEASE_S

    def _keep_lease(self) -> str:
        """Renew the lease until it is lost or given back, and return the reason."""
        why = "its lease has expired"
        while self.leads and not self._stopped.wait(RENEW_INTERVAL_S):
            try:
                self._renew()
            except OSError as error:
                why = str(error)
        self._stopped.set()
        # A lease that cannot be revoked ends by itself.
        with contextlib.suppress(OSError):
            self._etcd.call("lease/revoke", {"ID": self._lease})
        return why


class EtcdJournal:
    """One job's journal in etcd. It is used like a `journal.Journal`."""

    # A file journal says here why it has set a damaged record aside. In etcd, `load` raises for a
    # damaged record instead, so this stays empty.
    why_lost = ""
    # The advice to the operator if a write fails.
    remedy = "check etcd"

    def __init__(self, state: EtcdState, job_id: str) -> None:
        self._state = state
        self._job_id = job_id

    def load(self) -> JournalRecord | None:
        return self._state.read(self._job_id)

    def write(self, record: JournalRecord) -> None:
        """Write the record. Raises OSError unless it is certain that etcd has stored it."""
        self._state.write(self._job_id, record)

    def __str__(self) -> str:
        return "in etcd"


def _packed(record: JournalRecord) -> str:
    """Encode and compress a record. By default etcd accepts requests up to 1.5 MB only."""
    return base64.b64encode(
        zlib.compress(FORMAT + encode_record(record), zlib.Z_BEST_SPEED)
    ).decode()


def _unpacked(value: str, job_id: str) -> JournalRecord:
    """Decode what `_packed` has made. Raises ConfigError if it is damaged or too new."""
    record = f"the record of job {job_id!r} in etcd"
    or_delete = "delete its key: the lighthouse then restores the job's state from its members"
    try:
        content = zlib.decompressobj().decompress(base64.b64decode(value), RECORD_BYTES_MAX)
        _, payload = split_version(content)
        return decode_record(payload)
    except TooNew as error:
        raise ConfigError(
            f"{record} {error}: run the release that wrote it, or {or_delete}"
        ) from error
    except (Unreadable, ValueError, zlib.error) as error:
        raise ConfigError(f"{record} cannot be read ({error}); {or_delete}") from error


def _single_key(found: dict[str, Any]) -> dict[str, Any]:
    """Return the single key that a range request has found, or {} if it found none."""
    kvs: list[dict[str, Any]] = found.get("kvs", [])
    return kvs[0] if kvs else {}


def _has_expired_in_etcd(renewal: dict[str, Any]) -> bool:
    """Return whether etcd's answer to a renewal says that the lease has no time left."""
    return int(renewal.get("result", {}).get("TTL", "0")) <= 0


def _base64(text: str) -> str:
    """Encode text as etcd's JSON API expects keys and values: in base64."""
    return base64.b64encode(text.encode()).decode()


def _now() -> float:
    """Return the time on a clock that continues while the host is suspended, if there is one."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
