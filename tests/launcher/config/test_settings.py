"""What an agent is told for what a user types."""

import signal
from pathlib import Path

import pytest

from everstep.core.rendezvous.node_messages import RankPolicy
from everstep.core.restarts.restart_config import RestartPolicyName
from everstep.errors import ConfigError
from everstep.launcher.config.launched import launched
from everstep.launcher.config.settings import JobSettings, RunAs
from everstep.settings.receiver import Receiver, receiver
from tests.launcher.config.typed import TOKEN, settings


def where(found: JobSettings) -> tuple[str | None, bool, bool, str, int]:
    return (
        found.endpoints.lighthouse,
        found.endpoints.hosts_lighthouse,
        found.endpoints.hosts_only_if_free,
        found.endpoints.lighthouse_bind,
        found.endpoints.lighthouse_port,
    )


ALONE = (None, True, False, "127.0.0.1", 0)


def test_a_bare_script_runs_alone_on_this_machine_as_under_torchrun() -> None:
    found = settings("train.py --lr 1")
    assert (found.run_as, found.options.script, found.options.script_args) == (
        RunAs.SCRIPT,
        "train.py",
        ("--lr", "1"),
    )
    assert (
        found.node.min_nodes,
        found.node.max_nodes,
        found.node.local_world_size,
        found.node.max_restarts,
    ) == (
        1,
        1,
        1,
        0,
    )
    assert where(found) == ALONE
    assert (found.replica_groups, found.restart_policy) == ((), RestartPolicyName.ANY_FAILED)
    assert (found.node.role, found.shutdown_timeout_s, found.node.node_id) == (
        "default",
        30,
        "here_7",
    )
    assert found.options.signals_to_handle == (
        signal.SIGTERM,
        signal.SIGINT,
        signal.SIGHUP,
        signal.SIGQUIT,
    )
    assert found.use_standbys
    assert found.job_id != settings("train.py --lr 1").job_id, "nobody else is meant"


# ---- what to run


@pytest.mark.parametrize(
    ("line", "run_as"),
    [
        ("-m a.b", RunAs.MODULE),
        ("--no-python ls", RunAs.COMMAND),
        ("--run-path /a.py", RunAs.SCRIPT),
        ("--run-path --no-python /a.py", RunAs.SCRIPT),
    ],
)
def test_how_the_script_is_run(line: str, run_as: RunAs) -> None:
    assert settings(line).run_as is run_as


def test_a_program_and_another_interpreter_need_no_standby() -> None:
    assert not settings("--no-python ls").use_standbys
    assert not settings("--no-standby x.py").use_standbys
    other = settings("x.py", {"PYTHON_EXEC": "/opt/python"})
    assert (other.python, other.use_standbys) == ("/opt/python", False)


# ---- where nodes meet


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("--standalone x.py", ALONE),
        ("--nnodes 1 --rdzv-backend c10d --rdzv-endpoint localhost:0 x.py", ALONE),
        ("--rdzv-backend c10d x.py", ("http://127.0.0.1:29400", True, True, "127.0.0.1", 29400)),
        (
            "--nnodes 2 --rdzv-backend c10d --rdzv-endpoint 127.0.0.1:5 x.py",
            ("http://127.0.0.1:5", True, True, "127.0.0.1", 5),
        ),
        (
            "--nnodes 2 --rdzv-backend c10d --rdzv-endpoint here x.py",
            ("http://here:29400", True, True, "0.0.0.0", 29400),
        ),
        (
            "--nnodes 2 --rdzv-backend everstep --rdzv-endpoint there x.py",
            ("http://there:29520", False, False, "0.0.0.0", 29520),
        ),
        (
            "--nnodes 2 --rdzv-backend c10d --rdzv-endpoint there:1 --rdzv-conf is_host=1 x.py",
            ("http://there:1", True, False, "0.0.0.0", 1),
        ),
        (
            "--nnodes 2 --rdzv-backend c10d --rdzv-endpoint here:1 --rdzv-conf is_host=false x.py",
            ("http://here:1", False, False, "0.0.0.0", 1),
        ),
        (
            "--nnodes 2 --rdzv-backend c10d --rdzv-endpoint [fd00::1]:5 x.py",
            ("http://[fd00::1]:5", False, False, "::", 5),
        ),
        (
            "--nnodes 2 --master-addr there --node-rank 0 x.py",
            ("http://there:19500", True, False, "0.0.0.0", 19500),
        ),
        (
            "--nnodes 2 --master-addr here --master-port 9 --node-rank 1 x.py",
            ("http://here:10009", False, False, "0.0.0.0", 10009),
        ),
        ("--nnodes 2 --master-addr here x.py", ("http://here:19500", True, True, "0.0.0.0", 19500)),
        (
            "--nnodes 2 --rdzv-endpoint there:8 --node-rank 1 x.py",
            ("http://there:10008", False, False, "0.0.0.0", 10008),
        ),
        ("--master-port 9 x.py", (None, True, False, "127.0.0.1", 0)),
        ("--lighthouse there:8 --nnodes 4 x.py", ("http://there:8", False, False, "127.0.0.1", 0)),
        (
            "--lighthouse https://there --standalone x.py",
            ("https://there", False, False, "127.0.0.1", 0),
        ),
        (
            "--nnodes 2 --rdzv-backend everstep --rdzv-endpoint https://there:1 x.py",
            ("https://there:1", False, False, "127.0.0.1", 0),
        ),
    ],
)
def test_who_has_the_lighthouse_and_who_connects(
    line: str, expected: tuple[str | None, bool, bool, str, int]
) -> None:
    assert where(settings(line, TOKEN)) == expected


@pytest.mark.parametrize(
    ("line", "store"),
    [
        ("--master-port 9 x.py", ("127.0.0.1", 9)),
        ("--lighthouse h --master-port 9 x.py", ("127.0.0.1", 9)),
        ("--nnodes 2 --master-addr a --master-port 9 --node-rank 0 x.py", ("a", 9)),
        ("--nnodes 2 --master-addr a --master-port 9 --node-rank 1 x.py", None),
        ("--nnodes 2 --lighthouse h --master-addr a --master-port 9 --node-rank 0 x.py", ("a", 9)),
        ("--nnodes 2 --lighthouse h --master-port 9 --node-rank 0 x.py", None),
        ("--replica-groups 2 --master-port 9 x.py", None),
        ("x.py", None),
    ],
)
def test_workers_meet_where_the_command_says(line: str, store: tuple[str, int] | None) -> None:
    assert settings(line, TOKEN).endpoints.store == store


def test_a_lighthouse_of_the_environment_is_where_a_standalone_group_meets() -> None:
    found = settings(
        "--standalone x.py", {"EVERSTEP_LIGHTHOUSE": "there:1", "REPLICA_GROUP_ID": "3"}
    )
    assert (found.endpoints.lighthouse, found.endpoints.hosts_lighthouse) == (
        "http://there:1",
        False,
    )
    assert found.replica_groups == ("3",)


def test_a_world_of_one_node_is_not_open_to_the_network() -> None:
    found = settings("--rdzv-backend c10d --rdzv-endpoint here:5 x.py")
    assert where(found) == ("http://127.0.0.1:5", True, True, "127.0.0.1", 5)


def test_a_lighthouse_that_is_open_to_the_network_needs_a_token() -> None:
    line = "--nnodes 2 --rdzv-backend c10d --rdzv-endpoint here:5 x.py"
    with pytest.raises(
        ConfigError, match=r"open to the network, and there is no job token.*EVERSTEP_TOKEN_FILE"
    ):
        settings(line)
    assert settings(line, TOKEN).token == TOKEN["EVERSTEP_TOKEN"].encode()
    assert "a token" not in repr(settings(line, TOKEN))


def test_workers_inherit_the_environment_and_where_the_token_is(tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.touch(mode=0o600)
    token.write_text("a token of a job")
    found = settings(
        f"--lighthouse there --token-file {token} --rdzv-conf tls_ca=/ca.pem x.py", {"A": "b"}
    )
    assert found.environment == {
        "A": "b",
        "EVERSTEP_TOKEN_FILE": str(token),
        "EVERSTEP_TLS_CA": "/ca.pem",
    }
    assert (found.token, found.rendezvous.tls_ca) == (b"a token of a job", "/ca.pem")


def test_the_job_is_the_rdzv_id_else_the_variable_else_default() -> None:
    line = "--nnodes 2 --lighthouse there {} x.py"
    assert settings(line.format("--rdzv-id a"), {"EVERSTEP_JOB_ID": "b"}).job_id == "a"
    assert settings(line.format(""), {"EVERSTEP_JOB_ID": "b"}).job_id == "b"
    assert settings(line.format("")).job_id == "default"


def test_rdzv_conf_has_the_keys_of_the_handler_and_torchs_own_do_no_harm() -> None:
    given = "join_timeout=7,last_call_timeout=0.5,close_timeout=3,connect_timeout=4,node_id=n1,group=g,read_timeout=9"
    found = settings(
        f"--nnodes 1:2 --lighthouse there --rdzv-conf {given},topology=rack,topology_size=2 x.py"
    )
    conf = found.rendezvous
    assert (
        conf.join_timeout,
        conf.last_call_timeout,
        conf.close_timeout,
        conf.connect_timeout,
    ) == (7, 0.5, 3, 4)
    assert (found.node.node_id, conf.group, conf.topology, conf.topology_size) == (
        "n1",
        "g",
        "rack",
        2,
    )
    assert settings("--rdzv-conf timeout=60 x.py").rendezvous.join_timeout == 60
    assert settings("--rdzv-conf timeout=900 x.py").rendezvous.join_timeout == 600


# ---- replica groups


@pytest.mark.parametrize(
    ("line", "environ", "expected"),
    [
        ("x.py", {}, ()),
        ("--replica-groups 1 x.py", {}, ("0",)),
        ("--replica-groups 3 x.py", {}, ("0", "1", "2")),
        ("--replica-group-id a x.py", {}, ("a",)),
        ("x.py", {"REPLICA_GROUP_ID": "5"}, ("5",)),
        ("--replica-groups 2 --lighthouse h --replica-group-id a x.py", {}, ("a-0", "a-1")),
        ("--replica-groups 2 --lighthouse h --node-rank 3 x.py", {}, ("6", "7")),
        ("--replica-groups 2 --lighthouse h x.py", {"SLURM_PROCID": "1"}, ("2", "3")),
        ("--replica-groups 1 --lighthouse h x.py", {"JOB_COMPLETION_INDEX": "4"}, ("4",)),
        ("--replica-groups 1 --lighthouse h x.py", {}, ("here",)),
        ("--replica-groups 2 --lighthouse h x.py", {}, ("here-0", "here-1")),
        ("--replica-groups 1 --nnodes 2 --lighthouse h --node-rank 5 x.py", {}, ("2",)),
        ("--replica-groups 2 --nnodes 2 --lighthouse h --node-rank 2 x.py", {}, ("2", "3")),
        (
            "--replica-groups 1 --num-replica-groups 2 --nnodes 2 --lighthouse h --node-rank 4 x.py",
            {},
            ("0",),
        ),
        (
            "--replica-groups 2 --num-replica-groups 4 --lighthouse h --node-rank 2 x.py",
            {},
            ("0", "1"),
        ),
    ],
)
def test_what_replica_groups_are_called(
    line: str, environ: dict[str, str], expected: tuple[str, ...]
) -> None:
    found = settings(line, environ)
    assert found.replica_groups == expected
    assert found.restart_policy is (
        RestartPolicyName.GROUP if expected else RestartPolicyName.ANY_FAILED
    )


def test_a_node_may_go_to_another_group_unless_its_own_was_named_or_ranks_are_the_schedulers() -> (
    None
):
    line = "--replica-groups 1 --nnodes 2 --lighthouse h --node-rank 5 x.py"
    assert settings(line).node.any_group
    assert settings(line).node.ranks is RankPolicy.PREVIOUS
    assert settings("--replica-groups 8 --lighthouse h --node-rank 5 x.py").node.any_group
    for reason in ("--replica-group-id a", "--rdzv-conf ranks=infrastructure"):
        assert not settings(f"{reason} {line}").node.any_group


def test_groups_that_are_alone_know_how_many_they_are() -> None:
    assert settings("--replica-groups 3 x.py").replica_groups_total == 3
    assert settings("--replica-groups 3 --lighthouse h x.py").replica_groups_total == 0
    assert (
        settings(
            "--replica-groups 3 --lighthouse h x.py", {"NUM_REPLICA_GROUPS": "6"}
        ).replica_groups_total
        == 6
    )


def test_devices_are_split_between_groups_and_counted_for_each() -> None:
    found = settings("--replica-groups 2 --nproc-per-node gpu x.py", devices=8)
    assert found.devices == (("0", "1", "2", "3"), ("4", "5", "6", "7"))
    assert found.node.local_world_size == 4
    shared = settings("--replica-groups 3 --share-devices --nproc-per-node auto x.py", devices=8)
    assert (shared.devices, shared.node.local_world_size) == ((), 8)
    assert settings("--replica-groups 3 x.py").devices == ()
    assert settings("--nproc-per-node gpu x.py", devices=8).devices == ()


def test_workers_are_counted_by_devices_else_by_cpus() -> None:
    assert settings("--nproc-per-node auto x.py", devices=2).node.local_world_size == 2
    assert settings("--nproc-per-node auto x.py").node.local_world_size == 6
    assert settings("--nproc-per-node cpu x.py", devices=2).node.local_world_size == 6


# ---- ranks


def test_where_a_nodes_rank_comes_from() -> None:
    def ranks(line: str, environ: dict[str, str] | None = None) -> tuple[RankPolicy, int | None]:
        found = settings(f"--lighthouse h {line} x.py", environ)
        return found.node.ranks, found.node.infrastructure_rank

    slurm = {"SLURM_PROCID": "3", "SLURM_NTASKS": "4", "SLURM_NODEID": "2"}
    assert ranks("--nnodes 4") == (RankPolicy.PREVIOUS, None)
    assert ranks("--nnodes 4", slurm) == (RankPolicy.INFRASTRUCTURE, 3)
    assert ranks("--nnodes 2", slurm) == (RankPolicy.PREVIOUS, None), "with spares"
    assert ranks("--nnodes 4 --node-rank 1") == (RankPolicy.INFRASTRUCTURE, 1)
    assert ranks("--nnodes 4 --rdzv-conf ranks=previous", slurm) == (RankPolicy.PREVIOUS, None)
    assert ranks("--nnodes 4 --rdzv-conf ranks=topology", slurm) == (RankPolicy.TOPOLOGY, None)
    assert ranks("--nnodes 2 --replica-group-id a --node-rank 5") == (RankPolicy.INFRASTRUCTURE, 1)


# ---- logs, signals and what else there is


def test_streams_are_said_for_all_or_for_each_local_rank() -> None:
    found = settings(
        "--nproc-per-node 3 -r 3 -t 0:1,2:2,12:3 --local-ranks-filter 0,2 --log-dir /logs x.py"
    )
    assert [found.options.redirects[rank] for rank in range(3)] == [3, 3, 3]
    assert [found.options.tee[rank] for rank in range(3)] == [1, 0, 2]
    assert (found.options.local_ranks_filter, found.log_dir) == (frozenset({0, 2}), Path("/logs"))
    assert settings("--duplicate-stdout-filters a,,b,c x.py").options.duplicate_stdout_filters == (
        "a,b",
        "c",
    )


def test_how_long_and_by_which_signals_workers_are_ended() -> None:
    found = settings("--signals-to-handle SIGUSR1,SIGTERM --shutdown-timeout 5 x.py")
    assert (found.options.signals_to_handle, found.shutdown_timeout_s) == (
        (signal.SIGUSR1, signal.SIGTERM),
        5,
    )
    assert settings("x.py", {"TORCH_ELASTIC_SHUTDOWN_TIMEOUT": "9"}).shutdown_timeout_s == 9


@pytest.mark.parametrize(
    ("line", "wrong"),
    [
        ("--nnodes 0 x.py", "--nnodes='0' must be a number of nodes, or MIN:MAX"),
        ("--nnodes 3:2 x.py", "or MIN:MAX, from 1 to"),
        ("--nnodes 1:2:3 x.py", "must be a number of nodes, or MIN:MAX"),
        ("--nproc-per-node 0 x.py", "--nproc-per-node=0 must be a number from 1"),
        ("--nproc-per-node tpu x.py", "must be a number from 1 to 1024, auto, gpu or cpu"),
        ("--nproc-per-node 1025 x.py", "--nproc-per-node=1025 must be a number from 1 to 1024"),
        ("--nproc-per-node xpu x.py", "give the number of workers, or cpu"),
        ("--nproc-per-node gpu x.py", "no CUDA device is visible"),
        ("--max-restarts -1 x.py", "--max-restarts='-1' must be an integer, 0 or more"),
        (
            "--rdzv-backend etcd x.py",
            "etcd is not supported; .* run `everstep lighthouse` and pass --lighthouse",
        ),
        ("--rdzv-backend zk x.py", "zk is not supported; use one of static, c10d, everstep"),
        ("--nnodes 2 --rdzv-backend c10d x.py", "needs --rdzv-endpoint=HOST:PORT"),
        ("--nnodes 2 --rdzv-backend c10d --rdzv-endpoint h:0 x.py", "port 0 is for a single node"),
        (
            "--nnodes 2 --rdzv-backend c10d --rdzv-endpoint h:99999 x.py",
            "a port is a number up to 65535",
        ),
        ("--nnodes 2 --rdzv-backend c10d --rdzv-endpoint 'h h:1' x.py", "must be HOST:PORT"),
        ("--nnodes 2 --standalone x.py", "--standalone means one node, but --nnodes asks for 2"),
        ("--nnodes 2 --master-port 70000 x.py", "must be a port, up to 65535"),
        (
            "--nnodes 2 --lighthouse h --node-rank 2 x.py",
            "--node-rank=2 is out of range for the 2 nodes",
        ),
        ("--node-rank -1 x.py", "--node-rank='-1' must be an integer, 0 or more"),
        (
            "--lighthouse a --rdzv-backend everstep --rdzv-endpoint b x.py",
            "both specify a lighthouse",
        ),
        ("--lighthouse ftp://a x.py", "--lighthouse='ftp://a' is not a valid lighthouse address"),
        ("--rdzv-conf a x.py", "--rdzv-conf='a' must be KEY=VALUE"),
        ("--rdzv-conf rank_s=a x.py", "did you mean ranks"),
        ("--rdzv-conf store_type=file x.py", "remove store_type"),
        ("--rdzv-backend c10d --rdzv-conf is_host=maybe x.py", "must be 1 or 0"),
        ("--rdzv-conf ranks=best x.py", "--rdzv-conf ranks='best' is unknown"),
        ("--rdzv-conf ranks=infrastructure x.py", "needs the node's number"),
        ("--restart-policy none x.py", "must be one of any-failed, min-healthy, group"),
        ("--restart-policy group x.py", "needs replica groups"),
        ("--replica-groups -1 x.py", "--replica-groups='-1' must be"),
        ("--replica-groups 0 --replica-group-id a x.py", "conflict; specify only one"),
        (
            "--replica-groups 1 --nnodes 1:2 --lighthouse h --node-rank 0 x.py",
            "must use the same group name",
        ),
        ("--replica-groups 2 --rdzv-conf group=a x.py", "omit it"),
        ("--replica-groups 4 --num-replica-groups 2 x.py", "is less than the 4 replica groups"),
        ("--replica-group-id 'a\tb' x.py", "printable characters"),
        ("-r 4 x.py", "--redirects='4' must be 0"),
        ("-t 0:1,1 x.py", "--tee='0:1,1' must be 0"),
        ("--local-ranks-filter a x.py", "must be local ranks"),
        ("--signals-to-handle SIGKILL x.py", "'SIGKILL' must be signals that can be handled"),
        ("--signals-to-handle TREM x.py", "'TREM' must be signals"),
        ("--shutdown-timeout -1 x.py", "--shutdown-timeout='-1' must be"),
        ("-m --no-python x", "conflict; specify only one"),
        ("--token-file /nonexistent x.py", "cannot be read"),
    ],
)
def test_what_is_wrong_is_said_with_what_to_do(line: str, wrong: str) -> None:
    with pytest.raises(ConfigError, match=wrong):
        settings(line)


@pytest.mark.parametrize(
    ("environ", "wrong"),
    [
        ({"SLURM_PROCID": "x"}, "SLURM_PROCID='x' must be an integer"),
        ({"TORCH_ELASTIC_SHUTDOWN_TIMEOUT": "x"}, "must be a number of seconds"),
        (
            {"RANK": "1", "WORLD_SIZE": "4"},
            "pass --nnodes, --node-rank, --master-addr",
        ),
        ({"PET_NNODES": "x"}, r"--nnodes \(PET_NNODES\)='x'"),
        ({"EVERSTEP_JOB_ID": "a\tb"}, "EVERSTEP_JOB_ID"),
    ],
)
def test_a_wrong_variable_is_named_with_what_to_do(environ: dict[str, str], wrong: str) -> None:
    with pytest.raises(ConfigError, match=wrong):
        settings("x.py", environ)


def test_devices_that_cannot_be_split_are_said() -> None:
    with pytest.raises(
        ConfigError, match=r"1 devices cannot be split between 3 replica groups.*--share-devices"
    ):
        settings("--replica-groups 3 x.py", devices=1)
    for accelerator, wrong in (
        ("hip", "no other devices are counted"),
        ("cpu", "the installed torch has no CUDA"),
    ):
        with pytest.raises(ConfigError, match=wrong):
            settings("--nproc-per-node gpu x.py", accelerator=accelerator)


@pytest.mark.parametrize("no_groups", ["--replica-groups 0", "--replica-group-id="])
@pytest.mark.parametrize("place", ["", "--lighthouse there:8", "--nnodes 2 --node-rank 0"])
def test_a_job_that_asks_for_no_groups_keeps_its_master_port(no_groups: str, place: str) -> None:
    found = settings(f"{no_groups} {place} --master-port 12345 x.py")
    assert found.endpoints.store == ("127.0.0.1", 12345)


LISTS_AND_TABLES = """
replica_groups: 2
rdzv_conf: {join_timeout: 70, last_call_timeout: 2}
preload: [json, csv]
ft_rank_section_timeouts: {load: "1:30:00", step: null}
tee: {0: 1, 1: 3}
redirects: {}
duplicate_stdout_filters: ["-loss, mean", lr]
"""


def test_the_command_that_restarts_one_group_has_the_lists_and_tables_of_the_config_file(
    tmp_path: Path,
) -> None:
    (tmp_path / "job.yaml").write_text(LISTS_AND_TABLES)
    node = settings(f"--config {tmp_path}/job.yaml x.py")
    _, after_lighthouse = launched(node, "1").command
    again = settings(after_lighthouse)
    assert again.replica_groups == ("1",)
    assert again.rendezvous == node.rendezvous
    assert again.options.preload == ("json", "csv")
    assert again.options.ft_rank_section_timeouts == {"load": 5400, "step": None}
    assert again.options.tee == {0: 1, 1: 3}
    assert again.options.duplicate_stdout_filters == ("-loss, mean", "lr")


@pytest.mark.parametrize(
    ("written", "command"),
    [
        ("\u201cmail -s x me\u201d", "mail -s x me"),
        ("\u2018mail -s x me\u2019", "mail -s x me"),
        ("\u201c/opt/my tools/notify\u201d", '"/opt/my tools/notify"'),
        ("\u201cnotify\u201d \u201cmy job\u201d", '"notify" "my job"'),
        ("mail -s \u201cx\u201d me", "mail -s \u201cx\u201d me"),
    ],
)
def test_typographic_quotes_around_a_command_count_as_straight_ones(
    written: str, command: str
) -> None:
    assert receiver(written) == Receiver(command=command)
