"""A request that is too large gets an answer that names the limit, and has no effect."""

import contextlib
import http.client
from collections.abc import Iterator
from typing import Any

import pytest

from everstep.lighthouse.app import Lighthouse
from everstep.settings.config import LighthouseSettings

DEADLINE_S = 30.0
STOP = "/api/v1/stop"


@pytest.fixture(scope="module")
def lighthouse() -> Iterator[Lighthouse]:
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as serving:
        yield serving


def answer(lighthouse: Lighthouse, **request: Any) -> tuple[int, str]:
    connection = http.client.HTTPConnection(lighthouse.address, timeout=DEADLINE_S)
    with contextlib.closing(connection):
        connection.request(**request)
        response = connection.getresponse()
        return response.status, response.read().decode()


def test_a_browser_may_bring_the_cookies_of_other_programs_on_that_host(
    lighthouse: Lighthouse,
) -> None:
    cookies = {"Cookie": "a=" + "b" * 30_000}
    assert answer(lighthouse, method="GET", url="/healthz", headers=cookies) == (200, "ok\n")


@pytest.mark.parametrize(
    "request_",
    [
        {"method": "GET", "url": "/", "headers": {"Cookie": "a" * 100_000}},
        {"method": "GET", "url": "/healthz?" + "a" * 1_000_000},
        {"method": "POST", "url": STOP, "body": bytes(100_000)},
        {"method": "POST", "url": STOP, "body": bytes(32 << 20)},
        {"method": "POST", "url": STOP, "headers": {"Content-Length": "100000000"}},
    ],
    ids=["header", "address", "body", "long body", "announced body"],
)
def test_a_request_that_is_too_large_is_told_the_limit(
    lighthouse: Lighthouse, request_: dict[str, Any]
) -> None:
    status, text = answer(lighthouse, **request_)
    assert status == 413
    assert "at most 32 kB" in text
    assert answer(lighthouse, method="GET", url="/healthz") == (200, "ok\n")
