"""The dashboard's server side: who may read, who may operate, and what other sites get."""

import json
import re
import urllib.request
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.core import CounterMetricFamily

from everstep.core.messages import Switch
from everstep.lighthouse.metrics import METRICS
from everstep.link.operate import job_report
from everstep.link.websocket.auth import Credentials, http_key
from everstep.link.websocket.dial import LinkTarget
from tests.lighthouse.server import expect, get, lighthouse
from tests.link.parties import TOKEN, Member

ROOT = Path(__file__).parents[2]


def watched(url: str, key: str = "") -> tuple[dict[str, Any], dict[str, Any]]:
    """What the stream says first: the reader's rights, and a summary."""
    request = urllib.request.Request(url, headers={"Authorization": f"Bearer {key}"} if key else {})
    with urllib.request.urlopen(request, timeout=10.0) as response:
        lines = [response.readline().decode().strip() for _ in range(4)]
    assert lines[0] == "event: access"
    return json.loads(lines[1].removeprefix("data: ")), json.loads(lines[3].removeprefix("data: "))


def post(url: str, **headers: str) -> int:
    request = urllib.request.Request(url, method="POST", headers=headers)
    try:
        with urllib.request.urlopen(request, timeout=10.0) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        with error:
            return error.code


def test_the_dashboard_shows_a_job_as_its_status_does() -> None:
    with lighthouse() as running, Member(running.url, "a", job_id="my job") as member:
        expect(member, Switch)
        access, shown = watched(f"{running.url}/api/v1/watch?job=my+job")
        assert access == {"may_operate": True}
        assert [(group["name"], group["state"]) for group in shown["groups"]] == [("a", "training")]
        status = json.loads(get(running.url + "/api/v1/status")[1])["jobs"]["my job"]["summary"]
        assert status["groups"][0] == shown["groups"][0]
        _, all_jobs = watched(f"{running.url}/api/v1/watch")
        assert [(job["job"], job["training"]) for job in all_jobs["jobs"]] == [("my job", 1)]
        assert watched(f"{running.url}/api/v1/watch?job=other")[1] is None


def test_the_dashboard_may_load_nothing_from_elsewhere_and_be_framed_by_nobody() -> None:
    with lighthouse(token=TOKEN) as running:
        for path in ("/", "/jobs/a%2Fb", "/page.js", "/page.css"):
            with urllib.request.urlopen(running.url + path, timeout=10.0) as response:
                policy = response.headers["Content-Security-Policy"]
                assert "default-src 'none'" in policy
                assert "frame-ancestors 'none'" in policy
                assert b"http://" not in response.read().replace(b"http://www.w3.org/2000/svg", b"")


def test_a_key_to_read_shows_the_dashboard_and_operates_nothing() -> None:
    with lighthouse(token=TOKEN) as running, Member(running.url, "a", token=TOKEN) as member:
        expect(member, Switch)
        read, operate = http_key(TOKEN, "read"), http_key(TOKEN, "operate")
        assert get(running.url + "/api/v1/watch")[0] == 401
        assert watched(running.url + "/api/v1/watch", read)[0] == {"may_operate": False}
        assert watched(running.url + "/api/v1/watch", operate)[0] == {"may_operate": True}
        drain = running.url + "/api/v1/drain?job=job&group=a"
        assert post(drain, Authorization=f"Bearer {read}") == 401
        last_write = running.url + "/api/v1/last-write?job=job"
        assert post(last_write, Authorization=f"Bearer {read}") == 401
        assert post(last_write, Authorization=f"Bearer {operate}") == 400
        now = running.url + "/api/v1/log?job=job&group=a&now=1"
        assert get(now, {"Authorization": f"Bearer {read}"})[0] == 401
        assert get(now, {"Authorization": f"Bearer {operate}"}) == (
            404,
            "no agent of group 'a' is connected: check its node\n",
        )
        assert post(drain, Authorization=f"Bearer {operate}", Origin=running.url) == 200


@pytest.mark.parametrize(
    "headers", [{"Origin": "http://example.org"}, {"Host": "example.org"}, {"Origin": "null"}]
)
def test_other_sites_can_neither_read_nor_operate_a_lighthouse_without_a_token(
    headers: dict[str, str],
) -> None:
    with lighthouse() as running, Member(running.url, "a") as member:
        expect(member, Switch)
        assert get(running.url + "/api/v1/status", headers)[0] == 403
        assert post(running.url + "/api/v1/drain?job=job&group=a", **headers) == 403
        assert post(running.url + "/api/v1/drain?job=job&group=a", Origin=running.url) == 200


def test_a_stopped_job_has_every_group_asked_to_leave() -> None:
    with lighthouse() as running, Member(running.url, "a") as member:
        expect(member, Switch)
        assert post(running.url + "/api/v1/stop?job=job") == 200
        assert (
            json.loads(get(running.url + "/api/v1/status")[1])["jobs"]["job"]["proposal"]
            is not None
        )


def test_prometheus_reads_each_groups_figures_whatever_it_is_called() -> None:
    with lighthouse() as running, Member(running.url, 'say "a"') as member:
        expect(member, Switch)
        code, text = get(running.url + "/metrics")
    assert code == 200
    assert 'everstep_groups_training{job="job",job_id="job"} 1.0' in text.splitlines()
    assert 'everstep_group_up{group="say \\"a\\"",job="job",job_id="job"} 1.0' in text.splitlines()
    names = [line.split()[2] for line in text.splitlines() if line.startswith("# TYPE")]
    assert len(names) == len(set(names))


def test_a_report_is_one_file_that_no_groups_name_can_break_out_of() -> None:
    with lighthouse() as running, Member(running.url, "</script><b>") as member:
        expect(member, Switch)
        text = job_report(LinkTarget(url=running.url, credentials=Credentials(job_id="job")))
    assert text.count("</script>") == 2  # its data, and its code
    assert "\\u003c/script>\\u003cb>" in text
    assert 'src="' not in text


def test_the_dashboard_and_the_alerts_ask_for_metrics_that_exist() -> None:
    for file in (ROOT / "examples/grafana").iterdir():
        asked = set(re.findall(r"everstep_(\w+)(?=[{ ])", file.read_text()))
        assert asked
        assert asked <= set(METRICS), file.name
        # Prometheus overwrites the label `job`, and takes each fall of a counter for a restart.
        assert not re.search(r"everstep_\w+\{job=|labels\.job |, job\)", file.read_text())
        for name in re.findall(r"(?:rate|increase)\(everstep_(\w+)", file.read_text()):
            assert METRICS[name][0] is CounterMetricFamily
