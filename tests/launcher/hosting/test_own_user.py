"""The lighthouse of `everstep run` lets in its own user, and nobody else."""

import os
import urllib.error
import urllib.request
from collections.abc import Iterator

import pytest

import everstep as es
from everstep.launcher.config.settings import settings_of
from everstep.launcher.hosting.embedded import lighthouse_of, with_token
from everstep.link.discovery import local_lighthouses
from tests.support.processes import Spawner


def code_of(url: str, method: str = "GET", **headers: str) -> int:
    request = urllib.request.Request(url, method=method, headers=headers)
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as answer:
            return answer.status
    except urllib.error.HTTPError as error:
        with error:
            return error.code


@pytest.fixture
def own_lighthouse() -> Iterator[str]:
    """It is what `everstep run` starts on one machine."""
    settings = with_token(settings_of(["--rdzv-id", "own", "--replica-groups", "1", __file__], {}))
    with lighthouse_of(settings) as (url, _):
        yield url


def test_its_user_reads_it_without_a_token_but_does_not_operate(own_lighthouse: str) -> None:
    assert code_of(f"{own_lighthouse}/api/v1/status") == 200
    assert code_of(f"{own_lighthouse}/api/v1/status", Host="other.example") == 401
    assert code_of(f"{own_lighthouse}/api/v1/stop?job=own", "POST") == 401


@pytest.mark.skipif(os.getuid() != 0, reason="only root can act as another user")
def test_another_user_does_not_read_it(own_lighthouse: str, spawn: Spawner) -> None:
    client = (
        "import encodings.idna, http.client, os, sys; os.setuid(65534)\n"
        "link = http.client.HTTPConnection(sys.argv[1]); link.request('GET', '/api/v1/status')\n"
        "print(link.getresponse().status)"
    )
    other = spawn(["-c", client, own_lighthouse.removeprefix("http://")])
    assert other.read_line() == "401"
    assert other.wait() == 0


def test_a_worker_of_its_user_joins_it_without_a_token(own_lighthouse: str) -> None:
    place = {"job_id": "own", "replica_group_id": 0, "replica_groups": 1}
    with es.Manager(lighthouse=own_lighthouse, **place) as manager:
        assert manager.should_commit()
    assert local_lighthouses.token_for("http://127.0.0.1:1") is None
