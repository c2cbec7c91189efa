"""The whole lighthouse on its port, with the real machines behind it."""

import asyncio
import contextlib
import json
import socket
import ssl
import threading
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from everstep.core.events import EventKind
from everstep.core.messages import Drain, Goodbye, Notice, Refused, Switch, Waiting, Welcome
from everstep.core.types import RefusalCode
from everstep.errors import ConfigError, LighthouseRefused, LighthouseUnreachable
from everstep.lighthouse.app import Lighthouse
from everstep.lighthouse.own_port import tls_context
from everstep.link.api.subscription import Subscription
from everstep.link.operate import job_status, lighthouse_status
from everstep.link.subscribe import target
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget
from everstep.settings.config import LighthouseSettings
from tests.lighthouse.server import expect, get, lighthouse
from tests.link.parties import TOKEN, Member, Party, hello
from tests.support.editors import SAVED
from tests.support.ports import reserved_port
from tests.support.waiting import wait_until


def test_a_member_is_welcomed_and_shown_in_the_status_of_its_job() -> None:
    with lighthouse() as running, Party(running.url, job_id="job") as party:
        party.events.expect("open")
        party.client.send(hello("a"))
        welcome = expect(party, Welcome).value
        assert welcome.member.replica_id == "a"
        code, text = get(running.url + "/api/v1/status")
        status = json.loads(text)
        assert code == 200
        assert status["jobs"]["job"]["members"][0]["replica_id"] == "a"
        assert status["jobs"]["job"]["links"] == 1
        assert get(running.url + "/healthz") == (200, "ok\n")


def test_two_jobs_with_the_same_replica_ids_do_not_meet() -> None:
    with lighthouse() as running:
        with (
            Member(running.url, "a", job_id="one") as one,
            Member(running.url, "a", job_id="two") as two,
        ):
            switches = [expect(party, Switch).value for party in (one, two)]
            assert [str(member.replica.member) for member in (one, two)] == ["a#1", "a#1"]
            assert switches[0].first_lineage.history != switches[1].first_lineage.history
            assert one.replica.record_id != two.replica.record_id
            one.client.close(Goodbye("done"))
            status = json.loads(get(running.url + "/api/v1/status")[1])["jobs"]
            assert (status["two"]["links"], status["two"]["round"], status["two"]["failures"]) == (
                1,
                None,
                0,
            )
            assert two.client.is_open


def test_a_lighthouse_that_comes_back_on_its_port_and_directory_is_the_same_one(
    tmp_path: Path,
) -> None:
    with reserved_port() as port:
        url = f"http://127.0.0.1:{port}"
        with lighthouse(state_dir=tmp_path, port=port), Party(url) as party:
            party.events.expect("open")
            party.client.send(hello("a"))
            before = expect(party, Welcome).value
        with Party(url) as party:
            with lighthouse(state_dir=tmp_path, port=port):
                party.events.expect("open")
                party.client.send(hello("a"))
                after = expect(party, Welcome).value
                assert after.record_id == before.record_id
                assert after.member.incarnation > before.member.incarnation
            party.events.expect("close")
            with lighthouse(state_dir=tmp_path, port=port):
                party.events.expect("open")
        with lighthouse(port=port), Party(url) as other:
            other.events.expect("open")
            other.client.send(hello("a"))
            assert expect(other, Welcome).value.record_id != before.record_id


def test_a_refusal_of_the_machine_arrives_before_the_link_closes() -> None:
    with lighthouse() as running, Party(running.url) as party:
        party.events.expect("open")
        party.client.send(hello("x" * 500))
        refused = expect(party, Refused).value
        assert refused.code is RefusalCode.BAD_CONFIG
        party.events.expect("close")


def test_a_word_before_hello_closes_the_link_and_no_other() -> None:
    with lighthouse() as running, Party(running.url) as good, Party(running.url) as bad:
        good.events.expect("open")
        bad.events.expect("open")
        bad.client.send(Drain())
        assert "before Hello" in bad.events.expect("close").value
        good.client.send(hello("a"))
        expect(good, Welcome)


def test_a_second_process_with_the_same_replica_id_is_refused_while_the_first_lives() -> None:
    with lighthouse(heartbeat_timeout_s=1.0) as running, Member(running.url, "a") as first:
        expect(first, Switch)
        with Member(running.url, "a") as second:
            refused = expect(second, Refused).value
            assert refused.code is RefusalCode.REPLICA_ID_TAKEN
            wait_until(
                lambda: second.replica.departure.refusal, what="the replica is given the refusal"
            )
            assert second.replica.departure.refusal == refused
        assert first.client.is_open


def test_a_job_without_a_name_grows_with_a_warning_but_not_by_another_script() -> None:
    with lighthouse() as running, contextlib.ExitStack() as stack:

        def start(name: str, groups: int, script: str) -> Member:
            place: dict[str, Any] = {
                "expected_replicas": groups,
                "script": script,
                "job_id": "default",
            }
            return stack.enter_context(Member(running.url, name, **place))

        for member in [start("a-0", 2, "a.py"), start("a-1", 2, "a.py")]:
            expect(member, Switch)
        one_more = start("a-2", 2, "a.py")
        expect(one_more, Welcome)
        assert "EVERSTEP_JOB_ID" in expect(one_more, Waiting).value.reason
        refused = expect(start("b-1", 4, "b.py"), Refused).value.detail
        assert "b-1 runs b.py, a-" in refused, "though there is room"
        assert "EVERSTEP_JOB_ID" in refused


def test_a_killed_groups_death_reaches_the_others_as_a_notice() -> None:
    with lighthouse(heartbeat_timeout_s=60.0) as running:  # its silence would tell too late
        with Member(running.url, "a", expected_replicas=2) as survivor:
            with Member(running.url, "b", expected_replicas=2) as victim:
                expect(victim, Switch)
                expect(survivor, Switch)
            notice = expect(survivor, Notice).value
            assert [member.replica_id for member in notice.victims] == ["b"]


def test_only_the_named_jobs_are_served_and_only_so_many() -> None:
    with lighthouse(jobs=("mine",)) as running, Party(running.url, job_id="yours") as party:
        error = party.events.expect("failed").value
        assert isinstance(error, LighthouseRefused)
        assert error.code is RefusalCode.WRONG_JOB
        assert "only mine" in str(error)
    with lighthouse(jobs_max=1) as running, Party(running.url, job_id="one") as one:
        one.events.expect("open")
        with Party(running.url, job_id="two", connect_timeout_s=0.2) as two:
            assert "its limit" in str(two.events.expect("failed").value)


def test_with_a_token_the_status_wants_it_and_health_does_not() -> None:
    with lighthouse(token=TOKEN) as running:
        url = running.url + "/api/v1/status"
        assert get(url)[0] == 401
        assert get(url, {"Authorization": "Bearer wrong"})[0] == 401
        code, text = get(url, {"Authorization": f"Bearer {TOKEN.decode()}"})
        assert code == 200
        assert TOKEN.decode() not in text
        assert get(running.url + "/healthz")[0] == 200
        with Party(running.url, token=TOKEN) as party:
            party.events.expect("open")


def test_a_taken_port_and_a_taken_directory_are_said_with_what_to_do(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(
            ConfigError,
            match=f"port {port} of 127\\.0\\.0\\.1 is in use: choose another with --port",
        ):
            with lighthouse(port=port, state_dir=tmp_path):
                pass
    with (
        lighthouse(state_dir=tmp_path),
        pytest.raises(ConfigError, match="in use by another lighthouse"),
    ):
        with lighthouse(state_dir=tmp_path):
            pass
    with pytest.raises(ConfigError, match=r"cannot listen on 203\.0\.113\.1"):
        with lighthouse(bind="203.0.113.1", token=TOKEN):
            pass


def test_a_journal_under_another_jobs_name_stops_the_start(tmp_path: Path) -> None:
    of_default = Path(__file__).parent / "journals/r2-ended/job-default.journal"
    (tmp_path / "job-x.journal").write_bytes(of_default.read_bytes())
    with pytest.raises(ConfigError, match="belongs to job 'default'"):
        with lighthouse(state_dir=tmp_path):
            pass
    with contextlib.ExitStack() as stack:
        (tmp_path / "job-x.journal").unlink()
        stack.enter_context(lighthouse(state_dir=tmp_path))


def test_it_serves_as_an_async_context_manager_in_a_loop_of_the_users() -> None:
    async def main() -> str:
        async with Lighthouse(LighthouseSettings(port=0)) as running:
            reader, writer = await asyncio.open_connection(*running.address.split(":"))
            writer.write(b"GET /healthz HTTP/1.0\r\n\r\n")
            answer = (await reader.read()).decode()
            writer.close()
            await writer.wait_closed()
            return answer

    assert asyncio.run(main()).endswith("ok\n")


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    folder = tmp_path_factory.mktemp("tls")
    cert, key = folder / "cert.pem", folder / "key.pem"
    # Other tests import this file in environments without the development tools.
    import trustme

    authority = trustme.CA()
    issued = authority.issue_cert("127.0.0.1", "localhost")
    # The file has the whole chain, so clients can also use it as their authority.
    cert.write_bytes(issued.cert_chain_pems[0].bytes() + authority.cert_pem.bytes())
    issued.private_key_pem.write_to_path(key)
    return cert, key


@pytest.mark.parametrize(
    "editor", ["crlf", "byte-order-mark", "trailing-blanks", "no-final-newline"]
)
def test_pem_files_are_read_whoever_saved_them(
    certificate: tuple[Path, Path], tmp_path: Path, editor: str
) -> None:
    cert, key = (tmp_path / path.name for path in certificate)
    for original, copy in zip(certificate, (cert, key), strict=True):
        copy.write_bytes(SAVED[editor](original.read_text()))
    with lighthouse(tls_cert=cert, tls_key=key) as running:
        assert lighthouse_status(target(lighthouse=running.url, tls_ca=cert))["jobs"] == {}


def test_a_pem_file_in_utf_16_is_refused_with_its_name(
    certificate: tuple[Path, Path], tmp_path: Path
) -> None:
    cert, key = tmp_path / "utf-16.pem", certificate[1]
    cert.write_bytes(certificate[0].read_text().encode("utf-16"))
    with pytest.raises(ConfigError, match=r"utf-16\.pem .* in ASCII"):
        tls_context(LighthouseSettings(tls_cert=cert, tls_key=key))
    with pytest.raises(ConfigError, match=r"utf-16\.pem .* in ASCII"):
        lighthouse_status(target(lighthouse="https://127.0.0.1:1", tls_ca=cert))


def test_a_link_over_tls_wants_a_trusted_certificate(certificate: tuple[Path, Path]) -> None:
    cert, key = certificate
    with lighthouse(tls_cert=cert, tls_key=key) as running:
        assert running.url.startswith("https://")
        with Party(running.url, tls_ca=cert) as party:
            party.events.expect("open")
            party.client.send(hello("a"))
            expect(party, Welcome)
        with Party(running.url, connect_timeout_s=0.2) as party:
            assert "certificate" in str(party.events.expect("failed").value)
        with urllib.request.urlopen(
            running.url + "/healthz",
            timeout=10.0,
            context=ssl.create_default_context(cafile=str(cert)),
        ) as response:
            assert response.read() == b"ok\n"


def test_a_jobs_status_and_events_come_over_tls_too(certificate: tuple[Path, Path]) -> None:
    cert, key = certificate
    with (
        lighthouse(tls_cert=cert, tls_key=key) as running,
        Party(running.url, tls_ca=cert) as party,
    ):
        party.events.expect("open")
        target = LinkTarget(url=running.url, credentials=Credentials(job_id="job"), tls_ca=cert)
        assert job_status(target)["links"] == 1
        with Subscription(target) as events:
            assert events.next(10.0).kind is EventKind.RESYNC
            closer = threading.Timer(0.05, events.close)
            closer.start()
            assert list(events) == []
            closer.join()
        with pytest.raises(LighthouseUnreachable, match="certificate is not trusted"):
            job_status(LinkTarget(url=running.url, credentials=target.credentials))


def test_files_that_are_no_certificate_are_named(tmp_path: Path) -> None:
    (tmp_path / "cert").write_text("no PEM")
    with pytest.raises(ConfigError, match="not a valid pair of PEM files"):
        with lighthouse(tls_cert=tmp_path / "cert", tls_key=tmp_path / "cert"):
            pass
    with Party("https://127.0.0.1:1", tls_ca=tmp_path / "cert") as party:
        assert "not a readable file of PEM" in str(party.events.expect("failed").value)
