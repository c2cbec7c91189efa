"""By default, no secret reaches a report, `ps` or another user."""

import logging
import re
from pathlib import Path

import pytest

import everstep as es
from everstep import cli
from everstep.core.memory.messages import LogOnce, opening
from everstep.core.status.conditions import ConditionKind
from everstep.errors import ConfigError
from everstep.launcher.config_show import show
from everstep.launcher.workers.memory_log import MemoryLog
from everstep.logs import JsonFormatter
from everstep.settings.receiver import Receiver, receiver
from tests.support.kit.agents import script, start_agent, stderr_of
from tests.support.ports import reserved_port
from tests.support.waiting import wait_until

URL = "https://me:pw0rd77@data.example/a.tar?X-Amz-Signature=51gn3d77"

FAILS = """
import os, time, torch, everstep as es
with es.Manager() as manager:
    model = es.DistributedDataParallel(manager, torch.nn.Linear(1, 1))
    optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01))
    for step in manager.steps(int(os.environ["STEPS"])):
        if step == 5 and manager.rank == 1:
            raise OSError(f"403 Forbidden: {os.environ['DATA']}")
        optimizer.zero_grad()
        model(torch.ones(1)).backward()
        optimizer.step()
        time.sleep(0.1)
"""


def everstep(spawn, folder, *words):
    own_files = dict.fromkeys(("TMPDIR", "XDG_STATE_HOME"), str(folder))
    return spawn(["-m", cli.__name__, *words], env=own_files, until_teardown=True)


def views_of_job(spawn, folder):
    page = folder / "job.html"
    views = []
    for words in (("report", str(page)), ("status", "--json"), ("why",), ("events", "--json")):
        command = everstep(spawn, folder, *words)
        command.wait(30)
        views.append(command.output())
    return page.read_text() + "".join(views)


def test_a_plain_lighthouse_serves_only_those_who_can_read_its_users_token(spawn, tmp_path):
    (other := tmp_path / "other").mkdir()
    lighthouse = everstep(spawn, tmp_path, "lighthouse", "--port=0")
    wait_until(lambda: "listening" in lighthouse.stdout_path.read_text(), 30)
    option = f"--lighthouse={lighthouse.stdout_path.read_text().split()[-1]}"
    command = (option, "--replica-groups=auto", script(tmp_path, FAILS))
    assert start_agent(spawn, tmp_path, *command, STEPS="1").wait(60) == 0
    stranger = everstep(spawn, other, "stop", option)
    assert stranger.wait(30) != 0
    assert "token" in stranger.output()


def test_the_secrets_of_a_url_in_an_exception_are_in_no_view(spawn, tmp_path):
    # Group 0 reports the error and trains on. Group 1 raises it, and is not restarted.
    reports = """        if step == 3 and manager.rank == 0 and not os.path.exists("reported"):
            open("reported", "w").close()
            manager.report_error(OSError(f"404 Not Found: {os.environ['DATA']}"))
        optimizer.zero_grad()"""
    program = script(tmp_path, FAILS.replace("        optimizer.zero_grad()", reports))
    options = ("--replica-groups=auto", "--nproc-per-node=2", "--max-restarts=0", program)
    agent = start_agent(spawn, tmp_path, *options, as_typed=True, STEPS="100000", DATA=URL)
    wait_until(lambda: "group 1 died" in stderr_of(agent), 60)
    # The reason for which the group's rendezvous is closed comes last.
    wait_until(lambda: "rendezvous-closed" in views_of_job(spawn, tmp_path), 60)
    shown = views_of_job(spawn, tmp_path)
    agent.process.terminate()
    agent.wait(60)
    shown += "".join(it for it in stderr_of(agent).splitlines() if "group 1 died" in it)
    assert "403 Forbidden" in shown
    assert "404 Not Found" in shown
    assert not re.findall(r".{0,150}(?:pw0rd77|51gn3d77)", shown)


HANGS = """
import os, time, torch, everstep as es

def hang():
    exec(compile("time.sleep(1000)", os.environ["DATA"], "exec"))

with es.Manager() as manager:
    model = es.DistributedDataParallel(manager, torch.nn.Linear(1, 1))
    optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01))
    for step in manager.steps(100_000):
        if step == 5 and manager.rank == 1:
            with manager.section("read"), manager.section(os.environ["DATA"]):
                hang()
        optimizer.zero_grad()
        model(torch.ones(1)).backward()
        optimizer.step()
        time.sleep(0.1)
"""


def test_the_secrets_of_a_url_in_a_hangs_stacks_or_section_are_in_no_view(spawn, tmp_path):
    options = ("--replica-groups=auto", "--nproc-per-node=2", "--max-restarts=0")
    options += ("--ft-rank-section-timeouts", "read:3")
    agent = start_agent(spawn, tmp_path, *options, script(tmp_path, HANGS), as_typed=True, DATA=URL)
    wait_until(lambda: "group 1 died" in stderr_of(agent), 60)
    shown = views_of_job(spawn, tmp_path)
    agent.process.terminate()
    agent.wait(60)
    assert "in hang" in shown
    assert "data.example" in shown
    assert not re.findall(r".{0,150}(?:pw0rd77|51gn3d77)", shown)


def test_the_report_on_in_memory_checkpoints_hides_the_secrets_of_a_url():
    memory_log = MemoryLog()
    memory_log.note("", LogOnce(f"cannot read {URL}", is_warning=True))
    memory_log.note("", opening(ConditionKind.SAVES_FAIL, f"cannot write {URL}"))
    shown = repr(memory_log.report()) + memory_log.last_warning
    assert shown.count("data.example") == 3
    assert "pw0rd77" not in shown
    assert "51gn3d77" not in shown


@pytest.mark.parametrize("switches", [[], ["--json"]])
def test_config_show_hides_a_secret_of_the_script(capsys, switches):
    show([*switches, "train.py", "--hf-token", "hf_77"], {})
    shown = capsys.readouterr().out
    assert "--hf-token" in shown
    assert "hf_77" not in shown


@pytest.mark.parametrize("rest", ["a.example/hook", "a.example?key=7", "me:pw@a.example"])
def test_a_url_with_more_than_a_host_is_refused_only_on_the_command_line(rest):
    url = f"https://{rest}"
    with pytest.raises(ConfigError, match=r"EVERSTEP_NOTIFY.*configuration file"):
        receiver(url, "--notify")
    assert receiver(url, "EVERSTEP_NOTIFY") == Receiver(url=url)
    assert receiver("$HOOK", "--notify", {"HOOK": url}) == Receiver(url=url)


def test_the_log_hides_the_password_of_a_url():
    record = logging.makeLogRecord({"msg": "saved to %s", "args": ("sftp://me:pw0rd@host/run",)})
    assert "saved to sftp://me:SECRET@host/run" in JsonFormatter().format(record)


def test_the_log_hides_a_signature_in_any_field_and_keeps_the_dashboards_key():
    url = "https://data.example/a.tar?X-Amz-Signature=51gn3d77"
    fields = {"msg": f"403 for {url}; see http://host/#key=k3y", "everstep": {"evidence": url}}
    line = JsonFormatter().format(logging.makeLogRecord(fields))
    assert "51gn3d77" not in line
    assert "#key=k3y" in line


@pytest.mark.parametrize(
    "is_under_agent", [pytest.param(False, marks=pytest.mark.soak(release=True)), True]
)
def test_a_worker_may_start_before_a_plain_lighthouse(spawn, tmp_path, is_under_agent):
    program = script(tmp_path, FAILS)
    with reserved_port() as port:
        address = f"127.0.0.1:{port}"
        if is_under_agent:
            options = (f"--lighthouse={address}", "--replica-groups=auto")
            worker = start_agent(spawn, tmp_path, *options, program, STEPS="1")
        else:
            place = {"EVERSTEP_LIGHTHOUSE": address, "REPLICA_GROUP_ID": "0", "STEPS": "1"}
            worker = spawn(
                [program], env={"TMPDIR": str(tmp_path), "NUM_REPLICA_GROUPS": "1", **place}
            )
        wait_until(lambda: "no lighthouse at" in stderr_of(worker), 60)
        everstep(spawn, tmp_path, "lighthouse", f"--port={port}")
        assert worker.wait(60) == 0, worker.output()


def test_the_wait_for_a_local_lighthouse_has_the_connect_timeout():
    with reserved_port() as port, pytest.raises(es.LighthouseUnreachable, match=r"within 0\.2 s"):
        es.Manager(
            lighthouse=f"127.0.0.1:{port}", replica_group_id=0, connect_timeout_s=0.2
        ).start()


def test_no_error_and_no_handler_of_the_script_gets_the_password_of_a_url(caplog):
    url = "sftp://me:pw0rd@host/run"
    sources = "".join(it.read_text() for it in Path(es.__file__).parent.rglob("*.py"))
    names = set(re.findall(r'getLogger\("(everstep[\w.]*)"\)', sources))

    for name in names:
        logging.getLogger(name).warning("cannot use %s", OSError(url))

    assert caplog.messages == ["cannot use sftp://me@host/run"] * len(names) != []
    assert str(ConfigError(f"cannot use {url}")) == "cannot use sftp://me@host/run"
