"""An operator's request goes to the next address only if it cannot act twice."""

import contextlib
import http.server
import threading
from collections.abc import Iterator

import pytest

from everstep.errors import LighthouseUnreachable
from everstep.link.operate import ask
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget
from tests.support.ports import reserved_port


@contextlib.contextmanager
def losing_the_first_answer() -> Iterator[tuple[str, list[str]]]:
    """Yield the URL of a server that answers all requests but the first, and the paths it got."""
    paths: list[str] = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            paths.append(self.path)
            if len(paths) > 1:
                self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\ndone")

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", paths
        finally:
            server.shutdown()
            thread.join()


def target(*urls: str) -> LinkTarget:
    return LinkTarget(url=",".join(urls), credentials=Credentials(job_id="job"))


@pytest.mark.parametrize("order", ["kill", "restart", "drain", "force-lead", "new-history"])
def test_an_order_whose_answer_is_lost_is_not_sent_again(order: str) -> None:
    with losing_the_first_answer() as (url, paths):
        with pytest.raises(LighthouseUnreachable, match="unknown whether the request has arrived"):
            ask(target(url, f"{url}/other"), order)
    assert len(paths) == 1


def test_a_stop_whose_answer_is_lost_goes_to_the_next_address() -> None:
    with losing_the_first_answer() as (url, _):
        assert ask(target(url, f"{url}/other"), "stop") == "done"


def test_an_order_that_could_not_be_sent_goes_to_the_next_address() -> None:
    with reserved_port() as port, losing_the_first_answer() as (url, paths):
        with pytest.raises(LighthouseUnreachable):
            ask(target(f"http://127.0.0.1:{port}", url), "kill")
    assert len(paths) == 1


def test_an_address_where_nobody_listens_may_be_that_of_an_ended_job() -> None:
    with reserved_port() as port, pytest.raises(LighthouseUnreachable) as raised:
        ask(target(f"http://127.0.0.1:{port}"), "stop")
    assert "connection refused. The job may have ended" in str(raised.value)
