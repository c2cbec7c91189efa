"""What other users of a machine, and web pages that somebody on it opens, can do at a lighthouse: nothing."""

import json
import os
import socket
from pathlib import Path

import pytest

from everstep.lighthouse.app import Lighthouse
from everstep.link.discovery import local_lighthouses
from everstep.link.discovery.local_lighthouses import LocalLighthouse
from everstep.settings.config import LighthouseSettings
from tests.support.kit.agents import start_agent
from tests.support.processes import Spawner

DEADLINE_S = 10.0
# A worker of the job, as some process of the same machine: with the user's files, and without.
LOOKS = """
import http.client, json, urllib.parse
from everstep.link.operate import lighthouse_status
from everstep.link.subscribe import target
found = target()
status = lighthouse_status(found)
strange = http.client.HTTPConnection(urllib.parse.urlsplit(found.url).netloc, timeout=10)
strange.request("POST", "/api/v1/drain?job=" + found.credentials.job_id + "&group=0")
print(json.dumps([sorted(status), strange.getresponse().status]), flush=True)
"""


def test_the_lighthouse_of_everstep_run_obeys_its_user_and_nobody_else(
    spawn: Spawner, tmp_path: Path
) -> None:
    script = tmp_path / "looks.py"
    script.write_text(LOOKS)
    agent = start_agent(spawn, tmp_path, "--no-standby", str(script), as_typed=True)
    keys, refused = json.loads(agent.expect_line("uptime_s"))
    assert "jobs" in keys
    assert refused == 401
    assert agent.wait() == 0
    left = (tmp_path / f"everstep-{os.getuid()}").iterdir()
    assert [file.name for file in left if file.suffix != ".html"] == ["token"]


def test_a_users_agents_have_one_token_and_find_each_others_lighthouses() -> None:
    here = LocalLighthouse(url="http://localhost:1", job_id="j")
    local_lighthouses.announce(here)
    try:
        assert local_lighthouses.own_token() == local_lighthouses.own_token() != ""
        assert local_lighthouses.find("http://127.0.0.1:1") == here
        assert local_lighthouses.find("http://127.0.0.1:1,http://[::1]:2") is None
    finally:
        local_lighthouses.forget(here)


def test_a_folder_that_others_can_write_to_is_not_believed(spawn: Spawner, tmp_path: Path) -> None:
    folder = tmp_path / f"everstep-{os.getuid()}"
    folder.mkdir()
    folder.chmod(0o777)
    status = spawn(["-m", "everstep.cli", "status"], env={"TMPDIR": str(tmp_path)})
    assert status.wait() == 90
    assert "only you can access" in status.output()


@pytest.mark.parametrize(
    ("fields", "status"),
    [
        ("Host: localhost:29520", b"200"),
        ("Host: 127.0.0.1:29520", b"200"),
        ("Host: [::1]", b"200"),
        ("Host: rebound.example", b"403"),
        ("Host: localhost:1\r\nOrigin: http://localhost:1", b"200"),
        ("Host: localhost:1\r\nOrigin: http://localhost:2", b"403"),
        ("Host: localhost:1\r\nOrigin: null", b"403"),
    ],
)
def test_pages_of_others_are_refused(fields: str, status: bytes) -> None:
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        assert (
            said(lighthouse, f"GET /api/v1/status HTTP/1.1\r\n{fields}\r\n\r\n".encode())[9:12]
            == status
        )


def test_a_huge_frame_before_the_proof_ends_the_connection() -> None:
    upgrade = (
        b"GET /link HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    )
    with Lighthouse.in_thread(
        LighthouseSettings(port=0, token=b"a token of this test")
    ) as lighthouse:
        host, _, port = lighthouse.address.rpartition(":")
        with socket.create_connection((host, int(port)), DEADLINE_S) as stranger:
            # A buffer that grows by itself may take the whole frame before the connection ends.
            stranger.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
            stranger.sendall(upgrade)
            assert stranger.recv(4096).startswith(b"HTTP/1.1 101")
            # all but its end
            frame = b"\x82\xff" + (4 << 20).to_bytes(8, "big") + bytes(4 + (4 << 20) - 1)
            with pytest.raises(ConnectionError):
                stranger.sendall(frame)


def said(lighthouse: Lighthouse, request: bytes) -> bytes:
    host, _, port = lighthouse.address.rpartition(":")
    with socket.create_connection((host, int(port)), DEADLINE_S) as client:
        client.sendall(request)
        return client.recv(4096)
