"""Collects the status summaries of this user's running and ended jobs on this machine.

Commands such as `everstep jobs` and `everstep why` show them. local_lighthouses.py has the
addresses of running jobs, and the saved dashboards of ended jobs.
"""

import contextlib
import datetime
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import msgspec

from everstep.core.commands import option_words
from everstep.core.status.explanation import one_line
from everstep.errors import ConfigError, EverstepError
from everstep.link.discovery import local_lighthouses
from everstep.link.discovery.local_lighthouses import LocalLighthouse
from everstep.link.operate import job_status, lighthouse_status
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget
from everstep.settings.config import job_token

STATUS_TIMEOUT_S = 3.0
# A saved dashboard holds its data, as JSON, in this element (lighthouse/dashboard.py).
_REPORT_DATA = re.compile(r'<script type="application/json" id="report">([^<]*)</script>')
_DOCTYPE = "<!doctype html>"

Summary = dict[str, Any]


def running(job_id: str | None = None) -> list[LocalLighthouse]:
    """Return an entry for each of this user's running jobs here, or for each with this id."""
    found = local_lighthouses.running(job_id)
    for lighthouse in local_lighthouses.separate_lighthouses():
        # The lighthouse may be a standby, or may have just ended.
        with contextlib.suppress(EverstepError):
            target = _target(lighthouse, local_lighthouses.token_of(lighthouse))
            found += [
                msgspec.structs.replace(lighthouse, job_id=name)
                for name, job in lighthouse_status(target)["jobs"].items()
                if job_id in (None, name) and (job["links"] or job["agents"]["connected"])
            ]
    return found


def all_jobs(token_file: str | Path | None = None) -> tuple[list[Summary], list[LocalLighthouse]]:
    """Return two lists: the jobs' summaries, and the running jobs that gave no summary.

    The summaries cover running and recently ended jobs. Raises ConfigError if the token file or the
    folder of local_lighthouses.py is unusable.
    """
    given_token = job_token(token_file=token_file)
    fetched = {lighthouse: _fetch_summary(lighthouse, given_token) for lighthouse in running()}
    ended = map(parse_summary, local_lighthouses.kept_reports())
    summaries = [summary for summary in (*fetched.values(), *ended) if summary is not None]
    without_summary = [lighthouse for lighthouse, summary in fetched.items() if summary is None]
    return summaries, without_summary


def last_ended(job_id: str | None) -> Summary:
    """Return the final summary of this job, or for None that of the job that ended last.

    Raises ConfigError if none was saved, or if it is damaged.
    """
    summary = parse_summary(local_lighthouses.kept_report(job_id))
    if summary is None:
        which = "the job that ended last" if job_id is None else f"job {job_id!r}"
        raise ConfigError(f"the saved report of {which} is damaged, or is from before release 0.8")
    return summary


def about_later_job(summary: Summary, job_id: str | None) -> str:
    """Say that a job has begun after this one has ended, or return "". `job_id` is the user's."""
    later = local_lighthouses.started_after_report(summary["job"], job_id)
    if later is None:
        return ""
    name, started_at = later
    started = datetime.datetime.fromtimestamp(started_at).strftime("%b %d %H:%M:%S")
    return one_line(
        f"A later job, {name}, started {started} and has left no report here. Its `everstep run` "
        "was killed, or its lighthouse ran elsewhere."
    )


def how_to_name(lighthouse: LocalLighthouse, among: Sequence[LocalLighthouse]) -> str:
    """Return the options that select this job, with its script and start time in a `#` comment.

    `among` has all jobs that the user must choose from, including this one.
    """
    is_name_shared = sum(other.job_id == lighthouse.job_id for other in among) > 1
    # The job id `default` selects nothing, since it is the same as naming no job.
    needs_address = is_name_shared or lighthouse.job_id == "default"
    address = urlsplit(lighthouse.url).netloc if needs_address else None
    options = option_words(lighthouse=address, job=lighthouse.job_id)
    summary = _fetch_summary(lighthouse, job_token()) or {}
    if not summary.get("script"):
        return options
    started = datetime.datetime.fromtimestamp(summary["started_at"]).strftime("%b %d %H:%M:%S")
    return one_line(f"{options}  # {summary['script']}, started {started}")


def _fetch_summary(lighthouse: LocalLighthouse, given_token: bytes | None) -> Summary | None:
    """Return the job's summary, or None if its lighthouse has just ended or has another token."""
    for token in _possible_tokens(lighthouse, given_token):
        with contextlib.suppress(EverstepError):
            summary: Summary = job_status(_target(lighthouse, token))["summary"]
            return summary
    return None


def _target(lighthouse: LocalLighthouse, token: bytes) -> LinkTarget:
    credentials = Credentials(job_id=lighthouse.job_id, token=token)
    return LinkTarget(
        url=lighthouse.url, credentials=credentials, connect_timeout_s=STATUS_TIMEOUT_S
    )


def _possible_tokens(lighthouse: LocalLighthouse, given_token: bytes | None) -> list[bytes]:
    """Return the tokens that the job may have, the likeliest first."""
    tokens = []
    if lighthouse.token_file:
        # The job's token file may be gone by now. That is not an error, since `given_token` may be
        # the same token, from a copy of the file.
        with contextlib.suppress(ConfigError):
            tokens.append(job_token(token_file=lighthouse.token_file))
    elif lighthouse.is_private:
        # The lighthouse listens on loopback only, and uses the token that Everstep has made for
        # this user's local jobs.
        tokens.append(local_lighthouses.own_token().encode())
    return [token for token in dict.fromkeys([*tokens, given_token]) if token is not None]


def is_report(file: Path) -> bool:
    """Return whether this file is a saved dashboard. Raises OSError."""
    with file.open(encoding="utf-8", errors="replace") as text:
        # Any other file may be huge, so only a web page is read to its end.
        return text.read(len(_DOCTYPE)) == _DOCTYPE and bool(_REPORT_DATA.search(text.read()))


def parse_summary(report: str) -> Summary | None:
    """Return the summary in the HTML of a saved dashboard, or None if that is damaged or too old."""
    data = _REPORT_DATA.search(report)
    try:
        summary: Summary | None = msgspec.json.decode(data[1])["summary"] if data else None
    except msgspec.DecodeError:
        return None
    return summary if summary and "mode" in summary else None
