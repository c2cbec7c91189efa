"""The commands and variables that torchft's users know."""

import re
from pathlib import Path

import pytest

import everstep as es
from everstep import cli
from everstep.commands.lighthouse_options import lighthouse_settings
from everstep.settings.config import (
    LighthouseSettings,
    manager_settings,
    name_from_agent,
    warn_of_second_name,
)
from tests.integrations.real_torchft import PYTHON, torchfts_folder
from tests.launcher.config import typed
from tests.support.etcd import free_ports
from tests.support.kit.agents import ROOT, script, start_agent
from tests.support.processes import Spawned, Spawner
from tests.support.waiting import wait_until

DEADLINE_S = 120.0
FLAGS = "--min_replicas 1 --quorum_tick_ms 100 --join_timeout_ms 10000"
ADDRESS = "http://127.0.0.1:29510"


# ---- flags and variables


def settings_of(flags: str) -> LighthouseSettings:
    return lighthouse_settings(cli._parser().parse_args(["lighthouse", *flags.split()]), {})


def test_the_lighthouse_takes_torchfts_flags_with_their_units(caplog):
    found = settings_of(
        "--bind [::1]:29510 --min_replicas 2 --join_timeout_ms 60000 --heartbeat_timeout_ms=500 "
        "--quorum_tick_ms 100 --failure_tick_ms 1000"
    )
    assert found == LighthouseSettings(
        bind="::1", port=29510, min_replicas=2, join_timeout_s=60, heartbeat_timeout_s=0.5
    )
    (line,) = caplog.messages
    assert "does not need --quorum_tick_ms or --failure_tick_ms" in line


def test_a_flag_without_its_unit_is_not_taken_for_milliseconds():
    assert settings_of("--heartbeat-timeout 5").heartbeat_timeout_s == 5
    with pytest.raises(SystemExit):
        settings_of("--heartbeat_timeout 5")


def test_torchfts_default_address_still_needs_a_token():
    with pytest.raises(es.ConfigError, match="there is no job token"):
        settings_of(f"--bind [::]:29510 {FLAGS}")


def test_our_variables_win_over_torchfts():
    environ = {"TORCHFT_LIGHTHOUSE": ADDRESS, "TORCHFT_PROACTIVE_RECOVERY": "0"}
    found = manager_settings(replica_group_id=0, environ=environ)
    assert (found.lighthouse, found.proactive_recovery) == (ADDRESS, False)
    environ |= {"EVERSTEP_LIGHTHOUSE": "127.0.0.1:7", "EVERSTEP_PROACTIVE_RECOVERY": "1"}
    found = manager_settings(replica_group_id=0, environ=environ)
    assert (found.lighthouse, found.proactive_recovery) == ("http://127.0.0.1:7", True)


@pytest.mark.parametrize("variable", ["TORCHFT_LIGHTHOUSE", "TORCHFT_PROACTIVE_RECOVERY"])
def test_an_error_names_the_variable_that_was_set(variable):
    with pytest.raises(es.ConfigError, match=variable):
        manager_settings(replica_group_id=0, environ={variable: "not:valid"})


@pytest.mark.parametrize(
    ("options", "lighthouse"),
    [
        ("--replica-group-id 0 --master_port=29600 --nnodes=1", ADDRESS),
        ("--replica-group-id 0 --lighthouse 127.0.0.1:7", "http://127.0.0.1:7"),
        ("--replica-group-id 0 --standalone", None),
        ("--replica-groups auto", None),
    ],
)
def test_the_launcher_follows_torchfts_address_if_it_has_no_other(options, lighthouse):
    found = typed.settings(f"{options} train.py", {"TORCHFT_LIGHTHOUSE": ADDRESS})
    assert found.endpoints.lighthouse == lighthouse


def test_a_script_that_renames_its_agents_group_is_warned(monkeypatch, tmp_path, caplog):
    monkeypatch.setenv("EVERSTEP_AGENT_FOLDER", str(tmp_path))
    monkeypatch.setenv("EVERSTEP_LIGHTHOUSE", ADDRESS)
    monkeypatch.setenv("EVERSTEP_JOB_ID", "job")
    monkeypatch.setenv("REPLICA_GROUP_ID", "1")
    assert name_from_agent(lighthouse="127.0.0.1:7", group_size=None) == ""
    assert name_from_agent(lighthouse=None, group_size=2) == ""
    warn_of_second_name(manager_settings(replica_group_id=1))
    assert not caplog.messages
    warn_of_second_name(manager_settings(replica_group_id="trainer"))
    assert "has started as 1" in caplog.text


# ---- whole jobs


def start_lighthouse(spawn: Spawner, flags: str) -> str:
    command = f"-m everstep lighthouse --port 0 {flags}"
    line = spawn(command.split(), until_teardown=True).expect_line("listening on", DEADLINE_S)
    return f"http://localhost:{int(line.rpartition(':')[2])}"


def torchrun(spawn: Spawner, address: str, group: int, example: str, *arguments: str) -> Spawned:
    (port,) = free_ports(1)
    command = f"-m torch.distributed.run --master_port={port} --nnodes=1 --nproc_per_node=1 --"
    env = {
        "REPLICA_GROUP_ID": str(group),
        "NUM_REPLICA_GROUPS": "2",
        "TORCHFT_PROACTIVE_RECOVERY": "1",
        "TORCHFT_LIGHTHOUSE": address,
    }
    return spawn([*command.split(), str(ROOT / "examples" / example), *arguments], env=env)


@pytest.mark.soak(release=True)
def test_the_example_of_a_failure_runs_with_torchfts_commands(spawn: Spawner) -> None:
    # Both groups must make the first step, however far apart they start on a busy machine.
    address = start_lighthouse(spawn, FLAGS.replace("10000", "120000"))
    example = "ddp_proactive/train_ddp_proactive.py"
    survivor = torchrun(spawn, address, 0, example)
    victim = torchrun(spawn, address, 1, example, "--fail", "die")
    assert (survivor.wait(DEADLINE_S), victim.wait(DEADLINE_S)) == (0, 1), survivor.output()
    steps = re.findall(r"step (\d) committed by (\d)", survivor.stderr_path.read_text())
    assert steps == list(zip("12345678", "22211111", strict=True))


@pytest.mark.soak
def test_the_example_of_a_late_join_runs_with_torchfts_commands(spawn: Spawner) -> None:
    address = start_lighthouse(spawn, FLAGS)
    example = "live_recovery/train_ddp_lcr.py"
    early = torchrun(spawn, address, 0, example)
    wait_until(lambda: "1 groups, loss" in early.stderr_path.read_text(), DEADLINE_S)
    late = torchrun(spawn, address, 1, example)
    assert (early.wait(DEADLINE_S), late.wait(DEADLINE_S)) == (0, 0), late.output()
    (first,), (second,) = (
        re.findall("the end: .*", it.stderr_path.read_text()) for it in (early, late)
    )
    assert first == second


NAMES_ITS_GROUP = """
import everstep as es
from everstep.compat.torchft import Manager, ProcessGroupGloo
manager = Manager(ProcessGroupGloo(), None, None, min_replica_size=1, replica_id="trainer_0")
manager.start_quorum()
manager.should_commit()
with es.subscribe_events(after="oldest", follow=False) as events:
    print("names:", *sorted({event.replica_id for event in events if event.replica_id}))
"""


def test_a_group_with_a_replica_id_has_only_its_agents_name(spawn: Spawner, tmp_path: Path) -> None:
    agent = start_agent(spawn, tmp_path, "--replica-groups=auto", script(tmp_path, NAMES_ITS_GROUP))
    assert agent.expect_line("names:", DEADLINE_S).partition("names:")[2].split() == ["0"]
    assert agent.wait(DEADLINE_S) == 0, agent.output()


# ---- torchft's own lighthouse

# This imports the compiled module alone, since the package needs others that are not installed.
TORCHFTS_LIGHTHOUSE = """
import signal, sys
sys.path.append(sys.argv[1])
from _torchft import LighthouseServer
server = LighthouseServer(bind="127.0.0.1:0", min_replicas=1)
print("port", server.address().rpartition(":")[2])
signal.pause()
"""


def start_torchfts_lighthouse(spawn, port):
    command = [
        str(PYTHON),
        "-u",
        "-c",
        TORCHFTS_LIGHTHOUSE.replace(":0", f":{port}"),
        str(torchfts_folder()),
    ]
    return spawn(
        ["-c", "import os, sys; os.execv(sys.argv[1], sys.argv[1:])", *command], until_teardown=True
    )


@pytest.fixture
def torchfts_address(spawn: Spawner, monkeypatch: pytest.MonkeyPatch) -> str:
    server = start_torchfts_lighthouse(spawn, 0)
    address = f"http://127.0.0.1:{server.expect_line('port').split()[1]}"
    monkeypatch.setenv("TORCHFT_LIGHTHOUSE", address)
    monkeypatch.setenv("REPLICA_GROUP_ID", "0")
    return address


@pytest.mark.extra
def test_the_error_at_torchfts_own_lighthouse_says_to_start_ours(torchfts_address, capsys):
    advice = f"{torchfts_address} is torchft's lighthouse.*start `everstep lighthouse"
    with pytest.raises(es.LighthouseRefused, match=advice):
        es.Manager().start()
    with pytest.raises(es.ConfigError, match=advice), es.subscribe_failures() as failures:
        failures.next(DEADLINE_S)
    with pytest.raises(SystemExit):
        cli.main(["status"])
    assert re.search(advice, capsys.readouterr().err)


@pytest.mark.extra
def test_the_launcher_still_runs_a_script_that_uses_torchft_itself(
    torchfts_address, spawn, tmp_path
):
    program = script(tmp_path, "import os; print('given', os.environ['TORCHFT_LIGHTHOUSE'])")
    agent = start_agent(spawn, tmp_path, program, as_typed=True, REPLICA_GROUP_ID="0")
    agent.expect_line(f"given {torchfts_address}", DEADLINE_S)
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    assert "is torchft's lighthouse" in agent.stderr_path.read_text()


@pytest.mark.extra
def test_a_script_with_our_import_does_not_train_apart_at_torchfts_lighthouse(
    torchfts_address, spawn, tmp_path
):
    program = script(tmp_path, NAMES_ITS_GROUP)
    agent = start_agent(spawn, tmp_path, program, as_typed=True, REPLICA_GROUP_ID="0")
    assert agent.wait(DEADLINE_S) == 90, agent.output()
    assert f"{torchfts_address} is torchft's lighthouse, which" in agent.stderr_path.read_text()


@pytest.mark.extra
@pytest.mark.usefixtures("torchfts_address")
def test_the_launcher_waits_for_a_torchft_lighthouse_that_starts_after_it(spawn, tmp_path):
    (port,) = free_ports(1)
    env = {"REPLICA_GROUP_ID": "0", "TORCHFT_LIGHTHOUSE": f"http://127.0.0.1:{port}"}
    agent = start_agent(spawn, tmp_path, script(tmp_path, "pass"), as_typed=True, **env)
    wait_until(lambda: "waiting for the lighthouse" in agent.stderr_path.read_text(), DEADLINE_S)
    start_torchfts_lighthouse(spawn, port)
    assert agent.wait(DEADLINE_S) == 0, agent.output()
