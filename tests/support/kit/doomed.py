"""A lighthouse in a process of its own that kills itself at a point of its work once a test has asked for it.

`python -m tests.support.kit.doomed SETTINGS` (JSON) serves until it dies. A line on its stdin names the point of POINTS
where it is to die; it answers `dies at ...`. The product's journal and links run beneath:
only the instant is the test's.
"""

import json
import os
import signal
import socket
import ssl
import sys
import threading
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from everstep.core.messages import Grant, JournalRecord, Notice, Proposal, Switch, ToMember
from everstep.core.types import Quorum
from everstep.lighthouse.app import Lighthouse, run_until_complete
from everstep.lighthouse.etcd import EtcdJournal, EtcdState
from everstep.lighthouse.journal import Journal, StateDir
from everstep.link.websocket.server import LinkServer
from everstep.logs import configure_logging
from everstep.settings.config import LighthouseSettings

POINTS = (
    "one notice sent",
    "before the record",  # of the quorum that the round comes to
    "record on disk",
    "one grant sent",
    "all grants sent",
)
_NAMES: dict[type, str] = {Notice: "notice", Grant: "grant", Proposal: "proposal", Switch: "switch"}


class Fate:
    """Where this process dies; set on the thread that reads stdin."""

    def __init__(self) -> None:
        self.point = ""

    def reached(self, point: str) -> None:
        if self.point == point:
            os.kill(os.getpid(), signal.SIGKILL)

    def listen(self) -> None:
        for line in sys.stdin:
            self.point = line.strip()
            print("dies at", self.point)
        os._exit(0)  # the test has gone


class DoomedJournal:
    """In the place of a job's journal."""

    def __init__(self, journal: Journal | EtcdJournal, fate: Fate) -> None:
        self._journal = journal
        self._fate = fate
        self._quorum: Quorum | None = None

    def write(self, record: JournalRecord) -> None:
        is_new, self._quorum = record.current != self._quorum, record.current
        if is_new:
            self._fate.reached("before the record")
        self._journal.write(record)
        if is_new:
            self._fate.reached("record on disk")

    def __getattr__(self, name: str) -> Any:
        return getattr(self._journal, name)

    def __str__(self) -> str:
        return str(self._journal)


class DoomedState:
    """In the place of where a lighthouse remembers its jobs."""

    def __init__(self, state: StateDir | EtcdState, fate: Fate) -> None:
        self._state = state
        self._fate = fate

    def journal(self, job_id: str) -> DoomedJournal:
        return DoomedJournal(self._state.journal(job_id), self._fate)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._state, name)


class DoomedLinks:
    """In the place of the LinkServer: a message for many goes to one link after the other."""

    def __init__(self, links: LinkServer, fate: Fate) -> None:
        self._links = links
        self._fate = fate

    def send(self, message: ToMember, links: Iterable[int]) -> None:
        kind = _NAMES.get(type(message), "")
        for link in links:
            self._links.send(message, (link,))
            self._fate.reached(f"one {kind} sent")
        self._fate.reached(f"all {kind}s sent")

    def close_link(self, number: int, reason: str) -> None:
        self._links.close_link(number, reason)


class DoomedLighthouse(Lighthouse):
    def __init__(self, settings: LighthouseSettings, fate: Fate) -> None:
        super().__init__(settings)
        assert self._state is not None
        self._state = DoomedState(self._state, fate)  # type: ignore[assignment]
        self._fate = fate

    async def _serve(self, listener: socket.socket, tls: ssl.SSLContext | None) -> None:
        await super()._serve(listener, tls)
        assert self._jobs is not None
        assert self._server is not None
        self._jobs.attach(DoomedLinks(self._server, self._fate))  # type: ignore[arg-type]


def main(settings: dict[str, Any]) -> None:
    os.dup2(1, 2)  # the log goes where the test reads lines
    configure_logging()
    fate = Fate()
    if "state_dir" in settings:
        settings["state_dir"] = Path(settings["state_dir"])

    async def serve() -> None:
        async with DoomedLighthouse(LighthouseSettings(**settings), fate) as lighthouse:
            print("listening on", lighthouse.address)
            threading.Thread(target=fate.listen, daemon=True).start()
            print("deposed:", await lighthouse.deposed())

    run_until_complete(serve)


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
