"""Runs a lighthouse on a thread of the test, and reads its HTTP responses and messages."""

import contextlib
import urllib.error
import urllib.request
from collections.abc import Iterator

from everstep.lighthouse.app import Lighthouse
from everstep.settings.config import LighthouseSettings
from tests.link.parties import Party, Seen


@contextlib.contextmanager
def lighthouse(**settings: object) -> Iterator[Lighthouse]:
    with Lighthouse.in_thread(LighthouseSettings(**{"port": 0, **settings})) as running:  # type: ignore[arg-type]
        yield running


def get(url: str, headers: dict[str, str] | None = None) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(
            urllib.request.Request(url, headers=headers or {}), timeout=10.0
        ) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def expect(party: Party, kind: type) -> Seen:
    return party.events.expect("message", lambda seen: isinstance(seen.value, kind))
