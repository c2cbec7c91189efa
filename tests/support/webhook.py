"""A receiver of notifications on loopback."""

import contextlib
import http.server
import json
import threading
import time
from collections.abc import Iterator

SECRET = "T0KEN-of-the-hook"


class Webhook(http.server.ThreadingHTTPServer):
    """It answers with `statuses` in turn, and then with 200. With `hangs` it never answers."""

    def __init__(self, statuses: tuple[int, ...], hangs: bool) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        # A command line may not have this one.
        self.secret_url = f"{self.url}/hooks/{SECRET}"
        self.posts: list[dict] = []
        self.statuses = list(statuses)
        self.retry_after = ""
        # When each post came, on the monotonic clock.
        self.times: list[float] = []
        self.may_answer = threading.Event()
        if not hangs:
            self.may_answer.set()

    def texts(self, cause: str) -> list[str]:
        return [post["text"] for post in self.posts if post["cause"] == cause]


class _Handler(http.server.BaseHTTPRequestHandler):
    server: Webhook

    def do_POST(self) -> None:
        self.server.posts.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self.server.times.append(time.monotonic())
        self.server.may_answer.wait()
        with contextlib.suppress(OSError):
            self.send_response(self.server.statuses.pop(0) if self.server.statuses else 200)
            self.send_header("Location", self.server.url)
            if self.server.retry_after:
                self.send_header("Retry-After", self.server.retry_after)
            self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@contextlib.contextmanager
def webhook(*statuses: int, hangs: bool = False) -> Iterator[Webhook]:
    with Webhook(statuses, hangs) as server:
        server.daemon_threads = False
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.may_answer.set()
            server.shutdown()
            thread.join()
