"""Stores what lighthouses remember in etcd, and elects which of several lighthouses leads.

The lighthouse that creates the key PREFIX/leader, under a lease, leads while the lease lives; the others stand by. It
writes each record in a transaction that compares the revisions of this key and of the record. So a lighthouse that was
stopped and wakes up after its lease writes nothing, and neither does a request that was delayed. Messages that depend
on a record are sent after it is written, and nothing is sent once the lease is over by the host's own clock.

It uses etcd's JSON gateway, and compresses records: by default etcd accepts requests up to 1.5 MB.
"""

import asyncio
import base64
import concurrent.futures
import contextlib
import http.client
import json
import logging
import ssl
import threading
import time
import zlib
from typing import Any
from urllib.parse import parse_qsl

from everstep.core.messages import JournalRecord
from everstep.errors import ConfigError
from everstep.lighthouse.journal_formats import (
    FORMAT,
    RECORD_BYTES_MAX,
    TooNew,
    Unreadable,
    decode_record,
    encode_record,
    split_version,
)
from everstep.link import pem_files
from everstep.settings import addresses, spelling

# whole seconds, and the least that etcd gives; it may take half a second more to notice the end of one
LEASE_S = 2
RENEW_S = 0.5
LOOK_S = 0.2  # how often one that stands by looks whether somebody leads
REQUEST_S = 1.0  # for one member of etcd; then another is asked
RECORDS_A_PAGE = 16
TRIES_MAX = 5
PORT = 2379

log = logging.getLogger("everstep.lighthouse")


class Etcd:
    """Calls the gateway of any member that answers. Any thread."""

    def __init__(self, url: str) -> None:
        """`url` is the value of --state. Raises ConfigError."""
        scheme, _, rest = url.partition("://")  # urlsplit takes only one host with brackets
        place, _, query = rest.partition("?")
        self.where, _, path = place.partition("/")
        options = dict(parse_qsl(query, keep_blank_values=True))
        members = [_host_and_port(member) for member in self.where.split(",")]
        self._members = [member for member in members if member is not None]
        if scheme.lower() != "etcd" or None in members or set(options) - {"ca", "cert", "key"}:
            raise ConfigError(
                f"--state {url}: give etcd://HOST:PORT/PREFIX, with a comma between several HOST:PORT; where etcd "
                "speaks TLS add ?ca=FILE, and &cert=FILE&key=FILE if it asks for a certificate"
            )
        self.prefix = path.strip("/") or "everstep"
        files = {name: spelling.path(file) for name, file in options.items()}
        self._tls = _tls(files) if files else None

    def call(self, method: str, body: dict[str, Any]) -> dict[str, Any]:
        """Raises OSError if no member answers, or etcd refuses. The request may have been executed all the same."""
        errors = []
        for member in tuple(self._members):
            try:
                return self._ask(member, method, body)
            except OSError as error:  # noqa: PERF203
                errors.append(error)
                if self._members[0] == member:
                    # the next call does not wait for this one again
                    self._members = [*self._members[1:], member]
        raise errors[-1]

    def _ask(self, member: tuple[str, int], method: str, body: dict[str, Any]) -> dict[str, Any]:
        host, port = member
        connection = http.client.HTTPConnection(host, port, timeout=REQUEST_S)
        if self._tls is not None:
            connection = http.client.HTTPSConnection(
                host, port, timeout=REQUEST_S, context=self._tls
            )
        try:
            with contextlib.closing(connection):
                connection.request("POST", f"/v3/{method}", json.dumps(body))
                response = connection.getresponse()
                answer: dict[str, Any] = json.loads(response.read())
        except (http.client.HTTPException, ValueError) as error:
            raise OSError(f"what answers at {host}:{port} is no etcd: {error!r}") from error
        if response.status != http.client.OK:
            raise OSError(f"{host}:{port} says: {answer.get('message') or response.reason}")
        return answer


class EtcdState:
    """The journals of all jobs. Call `lead` first. `journal` and what it returns may be used from any thread."""

    def __init__(self, url: str) -> None:
        """Raises ConfigError."""
        self._etcd = Etcd(url)
        self._leader = _bytes(f"{self._etcd.prefix}/leader")
        self._jobs = f"{self._etcd.prefix}/jobs/"
        self._lease = ""
        self._elected_at = ""  # the revision in which this lighthouse created the leader's key
        self._leads_until = 0.0
        self._is_over = threading.Event()  # closed, or found out that another one leads
        # by job: the value that its key has, and the revision of that
        self._records: dict[str, tuple[str, str]] = {}
        self._executor = concurrent.futures.ThreadPoolExecutor(1, "everstep-lease")
        self._keeping: concurrent.futures.Future[str] | None = None

    @property
    def leads(self) -> bool:
        """False as soon as another lighthouse may lead. Any thread."""
        return _now() < self._leads_until and not self._is_over.is_set()

    async def lead(self, address: str) -> None:
        """Wait until this lighthouse leads. `address` is for the others' logs. Raises ConfigError."""
        await asyncio.wrap_future(self._executor.submit(self._win, address))
        self._keeping = self._executor.submit(self._keep)

    async def deposed(self) -> str:
        """Wait until this lighthouse no longer leads. Returns the reason."""
        assert self._keeping is not None, "lead first"
        return await asyncio.shield(asyncio.wrap_future(self._keeping))

    def journal(self, job_id: str) -> "EtcdJournal":
        return EtcdJournal(self, job_id)

    def close(self) -> None:
        """Give the lease back, so that the next lighthouse leads at once."""
        self._is_over.set()
        self._executor.shutdown()

    # ---- records

    def read(self, job_id: str) -> JournalRecord | None:
        """The record when this lighthouse began to lead, or as it has written it since.

        Raises ConfigError for one that this release cannot read: that job is refused, and no other.
        """
        value, _ = self._records.get(job_id, ("", ""))
        return _unpacked(value, job_id) if value else None

    def write(self, job_id: str, record: JournalRecord) -> None:
        """Raises OSError if it is unknown whether the record was written. One thread at a time for each job."""
        key, value = _bytes(self._jobs + job_id), _packed(record)
        look = [{"request_range": {"key": self._leader}}, {"request_range": {"key": key}}]
        for _ in range(TRIES_MAX):
            _, revision = self._records.get(job_id, ("", "0"))
            is_ours = [
                {"key": self._leader, "target": "CREATE", "create_revision": self._elected_at},
                {"key": key, "target": "MOD", "mod_revision": revision},
            ]
            put = {"request_put": {"key": key, "value": value}}
            answer = self._etcd.call(
                "kv/txn", {"compare": is_ours, "success": [put], "failure": look}
            )
            if answer.get("succeeded"):
                self._records[job_id] = value, answer["header"]["revision"]
                return
            leader, found = (_only(each["response_range"]) for each in answer["responses"])
            if leader.get("create_revision") != self._elected_at:
                self._is_over.set()
                raise OSError("another lighthouse leads")
            # An earlier write was done, though its answer never came.
            self._records[job_id] = found.get("value", ""), found.get("mod_revision", "0")
        raise OSError(f"somebody else writes to {self._jobs}{job_id}")

    # ---- the lease, on a thread of its own

    def _win(self, address: str) -> None:
        """Returns when this lighthouse leads and has read the records, or when it is closed."""
        said = ""
        while not self._is_over.is_set():
            try:
                leader = _only(self._etcd.call("kv/range", {"key": self._leader})).get("value", "")
                if leader:
                    leader = base64.b64decode(leader).decode(errors="replace")
                    news = f"the lighthouse at {leader} leads; this one stands by"
                elif self._take(address):
                    self._read_all()
                    return
                else:
                    continue  # another one was faster
            except OSError as error:
                news = f"no answer from etcd at {self._etcd.where}: {error}; it is tried on"
            if news != said:
                log.warning("%s", news)
                said = news
            self._is_over.wait(LOOK_S)

    def _take(self, address: str) -> bool:
        asked_at = _now()
        self._lease = self._etcd.call("lease/grant", {"TTL": str(LEASE_S)})["ID"]
        is_free = {"key": self._leader, "target": "CREATE", "create_revision": "0"}
        put = {"request_put": {"key": self._leader, "value": _bytes(address), "lease": self._lease}}
        answer = self._etcd.call("kv/txn", {"compare": [is_free], "success": [put]})
        if not answer.get("succeeded"):
            return False  # the lease ends by itself
        self._elected_at, self._leads_until = answer["header"]["revision"], asked_at + LEASE_S
        return True

    def _read_all(self) -> None:
        """Raises OSError."""
        self._records.clear()
        key, end = self._jobs, self._jobs[:-1] + chr(ord("/") + 1)
        while True:
            asked = {"key": _bytes(key), "range_end": _bytes(end), "limit": str(RECORDS_A_PAGE)}
            answer = self._etcd.call("kv/range", asked)
            for found in answer.get("kvs", []):
                key = base64.b64decode(found["key"]).decode()
                job_id = key.removeprefix(self._jobs)
                self._records[job_id] = found["value"], found["mod_revision"]
            self._renew()
            if not answer.get("more"):
                return
            key += "\0"

    def _renew(self) -> None:
        """Raises OSError if the lease could not be renewed. It may have expired."""
        asked_at = _now()
        answer = self._etcd.call("lease/keepalive", {"ID": self._lease})
        if not self.leads or int(answer.get("result", {}).get("TTL", "0")) <= 0:
            # also where the answer was late: something may not have been sent meanwhile
            self._is_over.set()
            raise OSError("its lease was over")
        self._leads_until = asked_at + LEASE_S

    def _keep(self) -> str:
        """Renew the lease until it is lost or given back. Returns the reason."""
        why = "its lease is over"
        while self.leads and not self._is_over.wait(RENEW_S):
            try:
                self._renew()
            except OSError as error:  # noqa: PERF203
                why = str(error)
        self._is_over.set()
        with contextlib.suppress(OSError):  # then it ends by itself
            self._etcd.call("lease/revoke", {"ID": self._lease})
        return why


class EtcdJournal:
    """One job's journal; see `journal.Journal`."""

    doubt = ""
    remedy = "see to etcd"

    def __init__(self, state: EtcdState, job_id: str) -> None:
        self._state = state
        self._job_id = job_id

    def load(self) -> JournalRecord | None:
        return self._state.read(self._job_id)

    def write(self, record: JournalRecord) -> None:
        """Raises OSError."""
        self._state.write(self._job_id, record)

    def __str__(self) -> str:
        return "in etcd"


def _packed(record: JournalRecord) -> str:
    return base64.b64encode(zlib.compress(FORMAT + encode_record(record), 1)).decode()


def _unpacked(value: str, job_id: str) -> JournalRecord:
    record = f"the record of job {job_id!r} in etcd"
    or_delete = "delete its key: the lighthouse then learns of the job from its members"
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


def _only(found: dict[str, Any]) -> dict[str, Any]:
    """The single key of a range; {} if there is none."""
    kvs: list[dict[str, Any]] = found.get("kvs", [])
    return kvs[0] if kvs else {}


def _bytes(text: str) -> str:
    """Bytes in the gateway's encoding."""
    return base64.b64encode(text.encode()).decode()


def _host_and_port(text: str) -> tuple[str, int] | None:
    try:
        host, port = addresses.address(text)
    except ValueError:
        return None
    return host.lower(), port or PORT


def _tls(options: dict[str, str]) -> ssl.SSLContext:
    try:
        context = pem_files.trusting(options.get("ca"))
        if "cert" in options:
            pem_files.present(context, options["cert"], options.get("key"))
    except OSError as error:  # ssl.SSLError is one
        raise ConfigError(
            f"--state: {', '.join(options.values())} are no usable PEM files: {error}"
        ) from error
    return context


def _now() -> float:
    """A clock that continues while the host is suspended, if there is one."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
