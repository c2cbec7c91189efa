"""What Prometheus makes of /metrics, with the manual's configuration and the example's queries."""

import json
import re
import shutil
import urllib.parse
import urllib.request
from pathlib import Path
from typing import Any

import pytest
import yaml

from everstep.core.messages import LEFT_WITHOUT_ERROR, Goodbye, Switch
from tests.lighthouse.server import expect, get, lighthouse
from tests.link.parties import Member
from tests.support.etcd import free_ports
from tests.support.processes import Spawner
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[2]
RUN = "import os, sys; os.execvp('prometheus', ['prometheus', *sys.argv[1:]])"
START_S = 60.0


def leave(member: Member, url: str, job: str) -> None:
    member.client.close(Goodbye(LEFT_WITHOUT_ERROR))

    def has_left() -> bool:
        summary = json.loads(get(f"{url}/api/v1/status")[1])["jobs"][job]["summary"]
        return any(group["state"] in ("left", "finished") for group in summary["groups"])

    wait_until(has_left, START_S)


def test_a_job_that_has_ended_keeps_its_totals_and_has_nothing_to_alert_on() -> None:
    with lighthouse() as running, Member(running.url, "a", job_id="job") as member:
        expect(member, Switch)
        assert "everstep_group_up{" in get(f"{running.url}/metrics")[1]
        leave(member, running.url, "job")
        text = get(f"{running.url}/metrics")[1]
    names = set(re.findall(r"^everstep_(\w+)\{", text, flags=re.MULTILINE))
    assert {"step", "seconds_total", "failures_total"} <= names
    assert not {name for name in names if name.startswith(("group_", "seconds_since_"))}
    assert "# TYPE everstep_seconds_total gauge" in text


def ask(port: int, path: str, **query: str) -> Any:
    url = f"http://127.0.0.1:{port}/api/v1/{path}?{urllib.parse.urlencode(query)}"
    try:
        with urllib.request.urlopen(url, timeout=START_S) as response:
            return json.load(response)["data"]
    except OSError:
        # Prometheus is still starting.
        return None


def start_prometheus(spawn: Spawner, folder: Path, target: str) -> int:
    """Configure it as the manual says, and return its port."""
    assert shutil.which("prometheus"), "prometheus is missing: apt-get install prometheus"
    manual = (ROOT / "docs/reference/metrics.md").read_text()
    (block,) = re.findall(r"```yaml\n(scrape_configs:.*?)```", manual, flags=re.DOTALL)
    settings = yaml.safe_load(block.replace("lighthouse:29520", target))
    settings["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    settings["rule_files"] = [str(ROOT / "examples/grafana/alerts.yaml")]
    (folder / "prometheus.yml").write_text(yaml.safe_dump(settings))
    (port,) = free_ports(1)
    files = (f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/data")
    spawn(["-c", RUN, *files, f"--web.listen-address=127.0.0.1:{port}"], until_teardown=True)
    return port


@pytest.mark.extra
def test_the_dashboard_tells_jobs_apart_and_only_a_dead_group_raises_an_alert(
    spawn: Spawner, tmp_path: Path
) -> None:
    with (
        lighthouse() as running,
        Member(running.url, "a", job_id="trains") as trains,
        Member(running.url, "a", job_id="ended") as ended,
    ):
        expect(trains, Switch)
        expect(ended, Switch)
        leave(ended, running.url, "ended")
        with Member(running.url, "a", job_id="died") as died:
            expect(died, Switch)
        port = start_prometheus(spawn, tmp_path, running.address)
        wait_until(lambda: (ask(port, "alerts") or {}).get("alerts"), START_S)
        (alert,) = ask(port, "alerts")["alerts"]
        assert alert["annotations"]["summary"].endswith("everstep why a --job died")

        dashboard = json.loads((ROOT / "examples/grafana/dashboard.json").read_text())
        listing = dashboard["templating"]["list"][1]["query"]["query"]
        metric, label = re.findall(r"label_values\((\w+), (\w+)\)", listing)[0]
        jobs = ask(port, f"label/{label}/values", **{"match[]": metric})
        assert jobs == ["died", "ended", "trains"]
        shown = [
            series["metric"]["job_id"]
            for panel in dashboard["panels"]
            for target in panel["targets"]
            for series in ask(port, "query", query=target["expr"].replace("$job", "trains"))[
                "result"
            ]
        ]
        assert set(shown) == {"trains"}
