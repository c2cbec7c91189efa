"""`everstep config show` reads what `everstep run` would read."""

import json
import os

import pytest

import everstep as es
from everstep.errors import ConfigError
from everstep.launcher.config import command_line
from everstep.launcher.config_show import show


def test_in_a_worker_the_variables_of_its_job_are_not_shown_as_settings(capsys):
    of_the_job = {"TORCHELASTIC_RUN_ID": "outer", "PET_NNODES": "7"}
    show(["--json", "train.py"], of_the_job)
    inside = json.loads(capsys.readouterr().out)
    show(["--json", "train.py"], {})
    assert inside == json.loads(capsys.readouterr().out)


ON_FOUR_NODES = "--nnodes 4 --rdzv-backend c10d --rdzv-endpoint node0:29400 --nproc-per-node 8"
AUTO = f"--replica-groups auto {ON_FOUR_NODES}"


@pytest.mark.parametrize(
    ("arguments", "environ", "expected"),
    [
        (AUTO, {}, {"max_restarts": "auto", "failover": True, "restart_policy": "group"}),
        (AUTO, {}, {"rdzv_id": "default", "heartbeat_timeout": 2, "shutdown_timeout": 30}),
        (f"{AUTO} --nproc-per-node gpu --token-file absent", {}, {"max_restarts": "auto"}),
        (f"{AUTO} --max-restarts 5 --no-failover", {}, {"max_restarts": 5, "failover": False}),
        (f"{AUTO} --failover", {"EVERSTEP_NO_FAILOVER": "1"}, {"no_failover": False}),
        (f"{AUTO} --restart-policy min-healthy", {}, {"restart_policy": "group"}),
        (f"{AUTO} --heartbeat-timeout 9", {}, {"node_timeout": 9}),
        (f"{AUTO} --lighthouse other:1", {}, {"failover": False, "heartbeat_timeout": None}),
        (AUTO, {"EVERSTEP_JOB_ID": "big", "SLURM_PROCID": "3"}, {"rdzv_id": "big", "node_rank": 3}),
        (ON_FOUR_NODES, {}, {"max_restarts": 0, "failover": False, "restart_policy": "any-failed"}),
        ("--replica-groups auto --nproc-per-node 3", {}, {"num_replica_groups": 3}),
        ("--restart-on-hang --failover", {}, {"max_restarts": 3, "failover": False}),
        ("--workers-stop-timeout 7", {}, {"shutdown_timeout": 7, "term_timeout": 7}),
        ("--no-python", {}, {"no_standby": True, "rdzv_id": None}),
        ("--run-path -m", {}, {"module": False}),
        ("--nnodes 2 --node-rank 0", {}, {"master_port": 29500}),
        ("--nproc-per-node cpu", {}, {"nproc_per_node": str(len(os.sched_getaffinity(0)))}),
    ],
)
def test_the_values_are_those_that_the_job_will_use(capsys, arguments, environ, expected):
    show(["--json", *arguments.split(), "train.py"], environ)
    shown = json.loads(capsys.readouterr().out)
    assert {name: shown[name] for name in expected} == expected


def test_a_value_that_depends_on_the_script_or_is_overruled_says_so(capsys):
    show([*ON_FOUR_NODES.split(), "--run-path", "-m", "train.py"], {})
    lines = {" ".join(line.split()) for line in capsys.readouterr().out.splitlines()}
    assert {
        "--max-restarts 0 (default; auto if the script asks for replica groups)",
        "--failover 0 (default; 1 if the script asks for replica groups)",
        "--module 0 (command line; given as 1)",
        "--stuck-timeout (default: learned)",
    } <= lines


def test_options_that_contradict_each_other_are_shown_as_given_with_a_warning(capsys, caplog):
    show(["--json", "--standalone", "--nnodes", "2"], {})
    assert json.loads(capsys.readouterr().out)["nnodes"] == "2"
    assert "--standalone means one node" in caplog.text


@pytest.mark.parametrize(
    "options",
    [
        "--replica-groups {}",
        "--replica-group-id a --num-replica-groups {}",
        "--replica-groups auto --nproc-per-node {}",
        "--replica-groups auto --nnodes {}:9000 --lighthouse localhost:1",
    ],
)
def test_more_groups_than_can_train_together_are_refused(options):
    show([*options.format(4096).split(), "train.py"], {})
    with pytest.raises(ConfigError, match="4,097 replica groups, but at most 4,096"):
        show([*options.format(4097).split(), "train.py"], {})


def test_the_settings_are_shown_as_json(capsys: pytest.CaptureFixture[str]) -> None:
    show(["--json", "--nnodes", "1:4", "--preload", "a,b", "s.py", "--json"], {})
    shown = json.loads(capsys.readouterr().out)
    expected = {"nnodes": "1:4", "preload": ["a", "b"], "max_restarts": 0}
    assert shown.items() >= (expected | {"training_script_args": ["--json"]}).items()
    show(["--origin", "--json"], {"PET_MAX_RESTARTS": "3"})
    shown = json.loads(capsys.readouterr().out)
    assert shown["max_restarts"] == {"value": 3, "origin": "PET_MAX_RESTARTS"}


def test_one_option_is_explained_under_any_of_its_names() -> None:
    assert "Default: 5" in " ".join(command_line.explanation("safety_factor").split())
    assert "PET_MAX_RESTARTS" in command_line.explanation("--max-restarts")
    with pytest.raises(es.ConfigError, match="max_restarts"):
        command_line.explanation("max_restart")
