"""Keeps track of the lighthouses that this user's agents run on this machine.

`everstep run` and `everstep lighthouse` protect a lighthouse with a token. Otherwise every user of
the machine could end the job. The job's other agents and `everstep status` read the token from the
folder $TMPDIR/everstep-UID, which only this user can open. The folder also holds:

- an *entry* for each lighthouse: a file named after its port, with its address and its job;
- an entry for each agent whose lighthouse runs in another agent, named after the port and its pid;
- the *reports* (saved dashboards) of the last jobs that ended, and the names of those without one;
- the files of known_nodes.py and of launcher/earlier_runs.py.

`everstep lighthouse` serves jobs from any shell, whatever its TMPDIR. So it also keeps its entry and
its token in the *home folder*, ~/.local/state/everstep/HOST.
"""

import contextlib
import hashlib
import logging
import os
import secrets
import socket
import stat
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from everstep.errors import ConfigError, LighthouseUnreachable
from everstep.settings.config import state_home
from everstep.settings.hosts import is_loopback
from everstep.settings.tokens import read_token_file

CONNECT_TIMEOUT_S = 1.0
WARN_AFTER_S = 2.0
POLL_S = 0.05
REPORTS_MAX = 20
# Entries are named after ports. The name of a report or a token may begin with a digit too.
_ENTRIES = "[0-9]*[0-9]"

log = logging.getLogger("everstep.link")


class LocalLighthouse(msgspec.Struct, frozen=True, kw_only=True):
    """The entry of one lighthouse in the folder."""

    url: str
    job_id: str
    # The agent that has written the entry.
    pid: int = msgspec.field(default_factory=os.getpid)
    # True if the lighthouse listens on loopback only. Otherwise the user has given its token.
    is_private: bool = True
    # The job's `--rdzv-endpoint` addresses. Each of its agents has its own entry.
    # Entries with the same job id and endpoints belong to one job.
    endpoints: tuple[str, ...] = ()
    # The absolute path of the token file that the user gave, or that `everstep lighthouse` keeps.
    token_file: str = ""
    # False if `url` belongs to another agent, which usually runs on another machine.
    is_hosted_here: bool = True
    # True for `everstep lighthouse`, which serves any job. Its `job_id` is then "default".
    is_separate: bool = False


def own_token(default: str = "") -> str:
    """Return the token of this user's local lighthouses. If there is none, store `default` or a new one.

    Raises ConfigError if the folder is unusable.
    """
    path = _folder() / "token"
    if not path.exists():
        candidate = _write_temporary(path, (default or secrets.token_urlsafe(32)).encode())
        # Two agents may get here at once. Unlike a rename, `os.link` fails if the file exists, so
        # the first agent's token stays, and both read it below.
        with contextlib.suppress(FileExistsError):
            os.link(candidate, path)
        candidate.unlink()
    return path.read_text(encoding="utf-8")


def separate_token(port: int) -> str:
    """Return the token for an `everstep lighthouse` at this port. Raises ConfigError.

    Running jobs may have the token of the last lighthouse there. If none was kept, it is the one
    under TMPDIR, which is also where the jobs of release 0.10 look.
    """
    try:
        kept = (_home_folder() / f"{port}.token").read_text(encoding="utf-8")
    except ConfigError, FileNotFoundError:
        kept = ""
    own = own_token(default=kept)
    return kept or own


@contextlib.contextmanager
def announced_separate(url: str, token: str, *, keeps_token: bool) -> Iterator[None]:
    """Let this user's processes find an `everstep lighthouse` and its token. Raises ConfigError."""
    entry = LocalLighthouse(url=url, job_id="default", is_separate=True)
    with contextlib.ExitStack() as at_end:
        try:
            path = _home_folder() / str(urlsplit(url).port)
            token_file = path.with_suffix(".token")
            write_file(token_file, token.encode())
            if not keeps_token:
                at_end.callback(token_file.unlink, missing_ok=True)
            entry = msgspec.structs.replace(entry, token_file=str(token_file))
            write_file(path, msgspec.json.encode(entry))
            at_end.callback(path.unlink, missing_ok=True)
        except ConfigError as error:
            log.warning("only jobs with the same TMPDIR can use this lighthouse: %s", error)
        announce(entry)
        at_end.callback(forget, entry)
        yield


def separate_lighthouses() -> list[LocalLighthouse]:
    """Return the entry of each `everstep lighthouse` that this user runs here without a token."""
    paths = list(_folder().glob(_ENTRIES))
    with contextlib.suppress(ConfigError):
        paths += _home_folder(create=False).glob(_ENTRIES)
    entries = filter(None, (read_json(path, LocalLighthouse) for path in paths))
    return list({it.url: it for it in entries if it.is_separate and _is_alive(it)}.values())


def token_of(entry: LocalLighthouse) -> bytes:
    """Return the token that Everstep has made for this private lighthouse. Raises ConfigError."""
    if entry.is_separate and entry.token_file:
        return read_token_file(Path(entry.token_file))
    return own_token().encode()


def is_own(token: bytes) -> bool:
    """Return whether this token was made by `own_token`, and not given by the user."""
    try:
        return (_folder() / "token").read_bytes() == token
    except ConfigError, OSError:
        return False


def announce(entry: LocalLighthouse) -> None:
    """Write the entry of a lighthouse that is listening now. Raises ConfigError if that fails."""
    write_file(_path_of(entry), msgspec.json.encode(entry))


def forget(entry: LocalLighthouse) -> None:
    _path_of(entry).unlink(missing_ok=True)


def find(url: str) -> LocalLighthouse | None:
    """Return the entry of this user's private (loopback only) lighthouse at `url`, or None."""
    if "," in url:
        # Only separate lighthouses can stand in for each other.
        entries = filter(None, map(find, url.split(",")))
        return next((entry for entry in entries if entry.is_separate), None)
    if not is_loopback(urlsplit(url).hostname or ""):
        return None
    entry = read_json(_entry_path(url), LocalLighthouse)
    if entry is None or not _is_alive(entry):
        port = urlsplit(url).port
        entry = next((it for it in separate_lighthouses() if urlsplit(it.url).port == port), entry)
    return entry if entry is not None and entry.is_private else None


def wait_for_start(url: str, timeout_s: float, named_by: str) -> None:
    """If the lighthouse is to run on this machine, wait until it has written its entry or answers.

    Only then does `find` tell whether it wants this user's token. `named_by` is the option or
    variable that has given `url`. Raises LighthouseUnreachable.
    """
    urls = url.split(",")
    if not all(is_loopback(urlsplit(it).hostname or "") for it in urls):
        return
    remedy = f"start one with `everstep lighthouse`, or correct {named_by}"
    began_at = time.monotonic()
    has_warned = False
    while token_for(url) is None and not any(map(_answers, urls)):
        waited_s = time.monotonic() - began_at
        if waited_s >= timeout_s:
            raise LighthouseUnreachable(f"no lighthouse at {url} within {timeout_s:g} s: {remedy}")
        if waited_s >= WARN_AFTER_S and not has_warned:
            has_warned = True
            text = "no lighthouse at %s yet: %s; retrying for another %.0f s"
            log.warning(text, url, remedy, timeout_s - waited_s)
        time.sleep(POLL_S)


def token_for(url: str) -> bytes | None:
    """Return this user's token if one of this user's live agents runs the lighthouse at `url`."""
    try:
        entry = find(url)
    except ConfigError:
        # If the folder is unusable, no agent can have announced itself in it.
        return None
    # An agent that was killed leaves its entry, and another lighthouse may have the port by now.
    return token_of(entry) if entry is not None and _is_alive(entry) else None


def running(job_id: str | None = None) -> list[LocalLighthouse]:
    """Return the lighthouses of this job that answer, or those of all jobs if `job_id` is None.

    Stale entries are removed: that of a lighthouse hosted here if it does not answer, and any other
    if its agent has ended.
    """
    found: dict[object, LocalLighthouse] = {}
    for path in sorted(_folder().glob(_ENTRIES)):
        entry = read_json(path, LocalLighthouse)
        if entry is None or entry.is_separate:
            continue
        if not entry.is_hosted_here and not _is_alive(entry):
            path.unlink(missing_ok=True)
        elif _is_listening(entry.url):
            # Each job is returned once. All its agents here have entries, which
            # share the endpoints. Without endpoints, the URL identifies the job's lighthouse.
            job = entry.job_id, entry.endpoints or entry.url
            found.setdefault(job, entry)
        elif entry.is_hosted_here:
            path.unlink(missing_ok=True)
    return [entry for entry in found.values() if job_id in (None, entry.job_id)]


def keep_report(job_id: str, report: str) -> None:
    """Store the dashboard of a job that ends, and keep those of the last REPORTS_MAX jobs.

    Raises ConfigError if the file cannot be written.
    """
    _keep_latest(_report_path(job_id), report)
    _start_path(job_id).unlink(missing_ok=True)


def note_start(job_id: str) -> None:
    """Record that a job begins, since a killed one leaves no report. Raises ConfigError."""
    _keep_latest(_start_path(job_id), job_id)


def started_after_report(reported: str, job_id: str | None) -> tuple[str, float] | None:
    """Return the job that has begun last and its Unix time, if that is after `reported` has ended.

    With a `job_id`, only that job counts. Raises ConfigError if the folder is unusable.
    """
    pattern = "*.started" if job_id is None else _start_path(job_id).name
    for path in newest_files(pattern)[:1]:
        with contextlib.suppress(FileNotFoundError):
            if _modified_at(path) > _modified_at(_report_path(reported)):
                return path.read_text(encoding="utf-8"), _modified_at(path) / 1e9
    return None


def _keep_latest(path: Path, text: str) -> None:
    write_file(path, text.encode())
    for old in newest_files(f"*{path.suffix}")[REPORTS_MAX:]:
        old.unlink(missing_ok=True)


def kept_report(job_id: str | None) -> str:
    """Return the stored dashboard of this job, or for None that of the job that ended last.

    Raises ConfigError if there is none.
    """
    kept = _folder().glob("*.html") if job_id is None else [_report_path(job_id)]
    newest = max(kept, key=_modified_at, default=None)
    if newest is None or not newest.exists():
        name = f"job {job_id}" if job_id is not None else "job of yours"
        raise ConfigError(
            f"no {name} is running or has finished here: set EVERSTEP_LIGHTHOUSE, or pass "
            "--lighthouse HOST:PORT"
        )
    return newest.read_text(encoding="utf-8")


def kept_reports() -> list[str]:
    """Return the stored dashboards of ended jobs. Raises ConfigError if the folder is unusable."""
    reports = []
    for path in _folder().glob("*.html"):
        # `keep_report` in another process may have just removed the file.
        with contextlib.suppress(FileNotFoundError):
            reports.append(path.read_text(encoding="utf-8"))
    return reports


def temporary_folder() -> Path:
    """Return the folder for temporary files. Raises ConfigError if none can be written."""
    try:
        return Path(tempfile.gettempdir())
    except FileNotFoundError as error:
        raise ConfigError(
            "there is no writable directory for temporary files: set TMPDIR to one, or, in "
            "a container with a read-only root, mount one on /tmp (Kubernetes: an emptyDir; "
            "Docker: --tmpfs /tmp)"
        ) from error


def path_in_folder(name: str) -> Path:
    """Return the path of a file in the folder. Raises ConfigError if the folder is unusable."""
    return _folder() / name


def write_file(path: Path, content: bytes) -> None:
    """Replace a file in the folder atomically. Raises ConfigError if that cannot be written."""
    _write_temporary(path, content).replace(path)


def newest_files(pattern: str) -> list[Path]:
    """Return the folder's files that match, the newest first.

    Raises ConfigError if the folder is unusable.
    """
    return sorted(_folder().glob(pattern), key=_modified_at, reverse=True)


def _report_path(job_id: str) -> Path:
    return _folder() / f"{hashlib.sha256(job_id.encode()).hexdigest()[:16]}.html"


def _start_path(job_id: str) -> Path:
    return _report_path(job_id).with_suffix(".started")


def _modified_at(path: Path) -> int:
    """Return when the file was written, in ns, or 0 if another process has just removed it."""
    try:
        return path.stat().st_mtime_ns
    except FileNotFoundError:
        return 0


def _is_alive(entry: LocalLighthouse) -> bool:
    return Path(f"/proc/{entry.pid}").exists()


def _is_listening(url: str) -> bool:
    parts = urlsplit(url)
    try:
        socket.create_connection((parts.hostname, parts.port or 0), CONNECT_TIMEOUT_S).close()
    except OSError:
        return False
    return True


def _answers(url: str) -> bool:
    """Return whether a server listens at `url`, after giving it a moment to begin to serve.

    A lighthouse listens a little before it writes its entry, but answers only afterwards.
    """
    parts = urlsplit(url)
    try:
        server = socket.create_connection((parts.hostname, parts.port or 0), CONNECT_TIMEOUT_S)
    except OSError:
        return False
    with server, contextlib.suppress(OSError):
        if parts.scheme == "http":
            server.sendall(b"HEAD /link HTTP/1.0\r\n\r\n")
            server.recv(1024)
    return True


def _path_of(entry: LocalLighthouse) -> Path:
    path = _entry_path(entry.url)
    # The lighthouses of different machines may have the same port.
    return path if entry.is_hosted_here else path.with_name(f"{path.name}-{entry.pid}")


def _entry_path(url: str) -> Path:
    return _folder() / str(urlsplit(url).port)


def _folder() -> Path:
    """Return the folder, and make it if need be. Raises ConfigError unless it is this user's alone."""
    return _private(temporary_folder() / f"everstep-{os.getuid()}", "TMPDIR")


def _home_folder(*, create: bool = True) -> Path:
    """Return the home folder. Raises ConfigError unless it exists, and is this user's alone."""
    try:
        # Several machines may share a home directory.
        folder = state_home() / "everstep" / socket.gethostname()
    except RuntimeError as error:
        raise ConfigError("this user has no home directory: set XDG_STATE_HOME") from error
    return _private(folder, "XDG_STATE_HOME", create=create)


def _private(folder: Path, variable: str, *, create: bool = True) -> Path:
    """Check the folder. Whoever can write there could redirect commands to their own lighthouse."""
    try:
        if create:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        status = folder.lstat()
    except OSError as error:
        raise ConfigError(
            f"{folder} cannot be created: {error.strerror}; set {variable} to a directory that you own"
        ) from error
    is_open_to_others = status.st_mode & (stat.S_IRWXG | stat.S_IRWXO)
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.getuid() or is_open_to_others:
        raise ConfigError(
            f"{folder} must be a directory that only you can access: remove it, or set {variable} "
            "to another"
        )
    return folder


def _write_temporary(path: Path, content: bytes) -> Path:
    """Write the content to a new file beside `path`, with mode 0600, and return that file.

    If that fails, raise ConfigError and leave no file behind.
    """
    name = ""
    try:
        descriptor, name = tempfile.mkstemp(dir=path.parent, prefix="new-")
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
    except OSError as error:
        if name:
            os.unlink(name)
        why = f"{path.parent} cannot be written: {error.strerror}; free space there, or set TMPDIR"
        raise ConfigError(why) from error
    return Path(name)


def read_json[T](path: Path, kind: type[T]) -> T | None:
    """Return what the file holds, or None if it is missing or damaged."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except OSError, msgspec.MsgspecError:
        return None
