"""Sends notifications: as a POST to a chat's webhook, or to the standard input of a command.

Names and error texts come from scripts and their data, so they are untrusted. A command gets them
on its standard input only. A POST has them in a code block, below Everstep's own title line.
Characters that a chat would read as a mention, a link or the end of that block are escaped.
"""

import base64
import contextlib
import email.utils
import http.client
import json
import logging
import math
import os
import queue
import re
import signal
import socket
import subprocess
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Mapping
from typing import Any, NamedTuple
from urllib.parse import quote, unquote, urlsplit

from everstep.core.commands import everstep_command, option_words
from everstep.core.status import explanation
from everstep.core.status.alarms import Alarm
from everstep.link.websocket.dial import LinkTarget, describe_error
from everstep.settings.hosts import is_loopback
from everstep.settings.receiver import Receiver
from everstep.settings.redaction import redacted

SEND_TIMEOUT_S = 20.0
# A notification that has failed is sent again after these pauses.
RETRY_PAUSES_S = (2.0, 30.0, 300.0)
# These pauses apply instead when the process is about to exit. They fit into SEND_TIMEOUT_S.
CLOSING_PAUSES_S = (1.0, 3.0, 6.0)
# A receiver may ask for a longer pause, up to this. Later notifications wait meanwhile.
RETRY_AFTER_MAX_S = 600.0
# While this many notifications wait to be sent, further ones are dropped.
QUEUED_MAX = 20
# A body is shortened to this length, because Slack cuts long messages.
BODY_CHARS_MAX = 3500
# Discord refuses a message of more than 2000 characters. This limit for the body leaves room for
# the title, which has only a short fixed text and numbers.
DISCORD_CHARS_MAX = 1700
TEAMS_HOSTS = (".logic.azure.com", ".powerplatform.com", ".webhook.office.com")
DISCORD_HOSTS = ("discord.com", "discordapp.com")
_ZERO_WIDTH_SPACE = "\u200b"

log = logging.getLogger("everstep.notify")


class Notification(NamedTuple):
    alarm: Alarm
    # This explains the job as `everstep why` does, and ends with the address of its dashboard.
    body: str

    @property
    def first_line(self) -> str:
        return f"Everstep: {self.alarm.title}"


class NotDelivered(Exception):
    """A delivery has failed. The error message never shows the receiver's URL or command."""

    def __init__(self, reason: str, *, is_retryable: bool, retry_after_s: float = 0.0) -> None:
        super().__init__(reason)
        # True if a retry may succeed, and would not deliver the notification twice.
        self.is_retryable = is_retryable
        # The pause that the receiver has asked for.
        self.retry_after_s = retry_after_s


class Sender:
    """Delivers notifications in order, on a thread of its own, so that callers never block."""

    def __init__(self, receiver: Receiver) -> None:
        self._receiver = receiver
        # A None in the queue ends the thread.
        self._queue: queue.Queue[Notification | None] = queue.Queue()
        self._is_closing = threading.Event()
        # After `end`, a retry is dropped if it is due after this time on the monotonic clock.
        self._closes_at = math.inf
        self._thread = threading.Thread(target=self._run, name="everstep-notify", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def send(self, notification: Notification) -> None:
        """Queue a notification. This never blocks."""
        if self._queue.qsize() < QUEUED_MAX:
            self._queue.put(notification)
        else:
            log.warning(
                "could not send the notification that %s: the send queue is full",
                notification.alarm.title,
            )

    def end(self) -> None:
        """Have the thread end after the notifications that are left. This never blocks."""
        self._closes_at = min(self._closes_at, time.monotonic() + SEND_TIMEOUT_S)
        self._is_closing.set()
        self._queue.put(None)

    def close(self) -> None:
        """Call `end`, and wait for the thread, at most slightly longer than SEND_TIMEOUT_S."""
        self.end()
        self._thread.join(SEND_TIMEOUT_S + 1.0)
        if self._thread.is_alive():
            log.warning("the receiver of --notify did not accept the last notification in time")

    def _run(self) -> None:
        while (notification := self._queue.get()) is not None:
            self._deliver_with_retries(notification)

    def _deliver_with_retries(self, notification: Notification) -> None:
        title = notification.alarm.title
        for retries_done in range(len(RETRY_PAUSES_S) + 1):
            try:
                deliver(self._receiver, notification)
            except NotDelivered as error:
                if error.is_retryable and self._wait_for_retry(retries_done, error.retry_after_s):
                    continue
                log.warning(
                    "could not send the notification that %s: the receiver of --notify %s",
                    title,
                    error,
                )
            else:
                log.info("notified that %s", title)
            return

    def _wait_for_retry(self, retries_done: int, retry_after_s: float) -> bool:
        """Wait until the next try is due. Return False if no try or no time is left."""
        if retries_done == len(RETRY_PAUSES_S):
            return False
        failed_at = time.monotonic()
        if not self._is_closing.wait(max(RETRY_PAUSES_S[retries_done], retry_after_s)):
            return True
        due_at = failed_at + max(CLOSING_PAUSES_S[retries_done], retry_after_s)
        # The last notification tells how the job has ended. To leave time for it, an earlier one
        # gets only its first retry.
        is_last = all(later is None for later in self._queue.queue.copy())
        if due_at >= self._closes_at or (retries_done > 0 and not is_last):
            return False
        time.sleep(max(0.0, due_at - time.monotonic()))
        return True


def deliver(receiver: Receiver, notification: Notification) -> None:
    """Try once to deliver a notification. Raises NotDelivered if that fails."""
    # The message of a script's exception may have a password too.
    notification = notification._replace(body=redacted(notification.body))
    if receiver.url:
        _post(receiver.url, payload(receiver.url, notification))
    else:
        _run_command(receiver.command, f"{notification.first_line}\n\n{notification.body}\n")


# ---- a URL


def payload(url: str, notification: Notification) -> dict[str, Any]:
    """Return the JSON that the service behind this URL takes."""
    host = urlsplit(url).hostname or ""
    if host.endswith(TEAMS_HOSTS):
        return _adaptive_card(notification)
    if host in DISCORD_HOSTS:
        block = _as_code(notification.body, DISCORD_CHARS_MAX)
        return {"content": f"{notification.first_line}\n{block}", "allowed_mentions": {"parse": []}}
    # Every other URL gets Slack's format. Slack takes <...> for a mention or a link, even in a
    # block of code.
    body = _shortened(notification.body, BODY_CHARS_MAX)
    escaped = body.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
    return {
        "text": f"{notification.first_line}\n{_as_code(escaped)}",
        "cause": notification.alarm.cause.value,
        **({"is_cleared": True} if notification.alarm.is_cleared else {}),
    }


def _shortened(body: str, chars_max: int) -> str:
    """Truncate a long text, but keep its last line, which has the dashboard's address."""
    if len(body) <= chars_max:
        return body
    rest, _, last_line = body.rpartition("\n")
    last_line = last_line[: chars_max // 2]
    return f"{rest[: chars_max - len(last_line)]} …\n{last_line}"


def _as_code(text: str, chars_max: int | None = None) -> str:
    """Wrap the text in a Markdown code block, and shorten it to `chars_max` if that is given.

    A ``` in the text would end the block, and @channel would alert people. A zero-width space
    between the backticks, and after the @, prevents both and is invisible.
    """
    text = re.sub(r"`(?=`)", f"`{_ZERO_WIDTH_SPACE}", text)
    text = re.sub(r"(?<!\w)@", f"@{_ZERO_WIDTH_SPACE}", text)
    # The zero-width spaces count towards a chat's limit, so the text is shortened with them in it.
    if chars_max is not None:
        text = _shortened(text, chars_max)
    return f"```\n{text}\n```"


def _adaptive_card(notification: Notification) -> dict[str, Any]:
    """Return a message for Teams. A TextRun, unlike a TextBlock, is not read as Markdown."""
    body = _shortened(notification.body, BODY_CHARS_MAX).replace("<", f"<{_ZERO_WIDTH_SPACE}")
    # A card takes {{...}} for a formula that formats a date.
    body = body.replace("{", f"{{{_ZERO_WIDTH_SPACE}")
    blocks = [
        {"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": line}]}
        for line in (notification.first_line, *body.splitlines())
        if line
    ]
    card = {"type": "AdaptiveCard", "version": "1.2", "body": blocks}
    attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "content": card}
    return {"type": "message", "attachments": [attachment]}


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    """Refuses redirects, which would turn the POST into a GET to a host that nobody has named."""

    def redirect_request(self, *_: Any, **__: Any) -> None:
        return None


def _post(url: str, content: dict[str, Any]) -> None:
    # aiohttp would ignore a proxy whose address begins with https://, fail on one without a scheme,
    # and send the default login of ~/.netrc to the webhook.
    parts = urlsplit(url)
    headers = {"Content-Type": "application/json", "User-Agent": "everstep"}
    # urllib does not understand https://user:password@host, so send the credentials as a header.
    credentials, _, address = parts.netloc.rpartition("@")
    if credentials:
        encoded = base64.b64encode(unquote(credentials).encode()).decode()
        headers["Authorization"] = f"Basic {encoded}"
    request = urllib.request.Request(
        parts._replace(netloc=address).geturl(), json.dumps(content).encode(), headers
    )
    # Nodes often reach the internet through the proxy that `https_proxy` names.
    # `ProxyHandler(None)` uses the proxies of the environment, and `ProxyHandler({})` uses none.
    proxies = urllib.request.ProxyHandler({} if is_loopback(parts.hostname or "") else None)
    try:
        urllib.request.build_opener(proxies, _NoRedirects).open(
            request, timeout=SEND_TIMEOUT_S
        ).close()
    except urllib.error.HTTPError as error:
        error.close()
        is_temporary = error.code >= 500 or error.code == http.client.TOO_MANY_REQUESTS
        raise NotDelivered(
            f"returned HTTP {error.code}",
            is_retryable=is_temporary,
            retry_after_s=_retry_after_s(error.headers.get("Retry-After", "")),
        ) from None
    except urllib.error.URLError as error:
        reason = (
            describe_error(error.reason) if isinstance(error.reason, OSError) else "no connection"
        )
        raise NotDelivered(f"cannot be reached ({reason})", is_retryable=True) from None
    except (OSError, ValueError, http.client.HTTPException) as error:
        # The request was sent and may have been accepted, so a retry could notify twice.
        raise NotDelivered(
            f"did not respond ({type(error).__name__})", is_retryable=False
        ) from None


def _retry_after_s(header: str) -> float:
    """Read the header Retry-After, which has seconds or a date. Anything else asks for no pause."""
    try:
        if re.fullmatch(r"[\d.\s]+", header):
            seconds = float(header)
        else:
            seconds = email.utils.parsedate_to_datetime(header).timestamp() - time.time()
    except ValueError, OverflowError:
        return 0.0
    return min(max(0.0, seconds), RETRY_AFTER_MAX_S)


# ---- a command


def _run_command(command: str, text: str) -> None:
    try:
        # The notification may be about a Ctrl-C. The command gets a session of its own, so that a
        # Ctrl-C in the terminal does not kill it too.
        process = subprocess.Popen(
            command, shell=True, stdin=subprocess.PIPE, start_new_session=True
        )
    except (OSError, ValueError) as error:
        raise NotDelivered(
            f"cannot be started ({type(error).__name__})", is_retryable=True
        ) from None
    try:
        process.communicate(text.encode(errors="replace"), timeout=SEND_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        raise NotDelivered(
            f"did not finish within {SEND_TIMEOUT_S:g} s", is_retryable=False
        ) from None
    if process.returncode:
        raise NotDelivered(f"failed with exit code {process.returncode}", is_retryable=False)


# ---- the text


def explained(summary: Mapping[str, Any], target: LinkTarget) -> str:
    """Return what `everstep why` says of the job, and the address of its dashboard."""
    text = explanation.of_job(summary, option_words(**target.options))
    text += f"\n\n{dashboard_line(target)}"
    if summary.get("ending"):
        report = everstep_command("report", "report.html", job=summary["job"])
        text += f"\nIf the lighthouse has ended too, `{report}` on its node saves the dashboard."
    return text


def dashboard_line(target: LinkTarget) -> str:
    """Return a line with the address of the job's dashboard, without the secret access key."""
    url = target.urls[0]
    line = f"dashboard: {url}/jobs/{quote(target.credentials.job_id, safe='')}"
    if is_loopback(urlsplit(url).hostname or ""):
        line += f" on {socket.gethostname()}"
    if target.credentials.token is not None:
        line += f" (`{target.command('page')}` prints it with its key)"
    return line
