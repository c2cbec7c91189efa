"""All that an agent needs to know, made of what was said: every wish resolved, every contradiction a ConfigError."""

import dataclasses
import enum
import os
import secrets
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from everstep.core.hangs.hang import HangPolicy
from everstep.core.hangs.limits import HEARTBEAT, OUTSIDE, LimitPolicy
from everstep.core.rendezvous.node_messages import NodeSpec
from everstep.core.rendezvous.ranks import RankPolicy
from everstep.core.restarts.restart_policy import RestartPolicyName
from everstep.core.types import REPLICA_ID_CHARS_MAX
from everstep.errors import ConfigError
from everstep.launcher.command_line import make_parser
from everstep.launcher.machine import Machine, this_machine
from everstep.launcher.meeting import Meeting, where_to_meet
from everstep.launcher.option_kinds import AUTO
from everstep.launcher.option_table import SCRIPT
from everstep.launcher.options import Values, read
from everstep.monitor.reader import MonitorSettings
from everstep.settings import spelling
from everstep.settings.config import check_job_id, check_name, is_loopback, job_token, name_in
from everstep.settings.rendezvous_conf import NodeNumber, RendezvousConf, rendezvous_conf, scheduled
from everstep.settings.worker_environment import without_job

SHUTDOWN_TIMEOUT_S = 30  # torchrun's
WORKERS_MAX = 10_000


class RunAs(enum.Enum):
    """How `Launch.target` is run."""

    SCRIPT = "script"  # python script.py
    MODULE = "module"  # python -m module
    COMMAND = "command"  # any program, looked up in the PATH of the launch's environment


@dataclasses.dataclass(frozen=True, kw_only=True)
class JobSettings:
    """What to run, on how many nodes, where they meet, and what follows a failure. Durations in seconds."""

    said: Values  # what needs no working out: options.py explains each
    run_as: RunAs
    # the interpreter of plain workers: PYTHON_EXEC, as under torchrun, else this one; run with -u
    python: str
    environment: Mapping[str, str] = dataclasses.field(repr=False)  # what workers inherit
    use_standbys: bool  # False too where `python` is another interpreter, or `run_as` is COMMAND

    node: NodeSpec  # its nonce is for each group's rendezvous to make
    # ids of those that this node runs a part of; (): a plain world, as torchrun's
    replica_groups: tuple[str, ...]
    replica_groups_total: int  # how many the first step waits for, NUM_REPLICA_GROUPS; 0: not known
    # for each of `replica_groups` its CUDA_VISIBLE_DEVICES; (): not split
    devices: tuple[tuple[str, ...], ...]

    # Nodes or workers are the groups. Until automatic_groups.py has made them, the other fields
    # describe one world.
    has_automatic_groups: bool = False

    restart_policy: RestartPolicyName
    has_automatic_restarts: bool = False

    job_id: str  # --rdzv-id: the job at the lighthouse, and TORCHELASTIC_RUN_ID
    meeting: Meeting
    rendezvous: RendezvousConf
    token: bytes | None = dataclasses.field(repr=False)

    log_dir: Path | None  # None: a temporary one, where one is needed
    # TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE: ${role_name}, ${rank}, ${local_rank}
    log_line_prefix: str | None

    shutdown_timeout_s: float  # from the first signal to SIGKILL; 0: SIGKILL at once
    monitor: MonitorSettings

    @property
    def token_file(self) -> Path | None:
        """Return the file that the job token is from, if it is from one."""
        return Path(self.rendezvous.token_file) if self.rendezvous.token_file else None


def settings_of(arguments: Sequence[str], environ: Mapping[str, str]) -> JobSettings:
    """What `everstep run ARGUMENTS` is told on this machine. Raises ConfigError."""
    environ = without_job(environ)
    values = read(arguments, environ)
    if values.ft_control_only:
        raise ConfigError(
            "--ft-control-only is not supported: run `everstep lighthouse` on that host"
        )
    if not values.script:
        make_parser().error(f"the following arguments are required: {SCRIPT}")
    return job_settings(values, this_machine(environ))


def job_settings(values: Values, machine: Machine) -> JobSettings:
    """Raises ConfigError. Asks the resolver where it must know whether an endpoint is this machine."""
    for name in ("lighthouse", "token_file", "tls_ca"):
        if values.is_given(name) and not getattr(values, name):
            raise ConfigError(f"{values.named(name)} is empty: give it a value, or leave it out")
    conf, number = _conf(values), scheduled(machine.environ)
    if values.is_given("node_rank"):
        number = NodeNumber(number=values.node_rank, is_default=True)
    meeting = where_to_meet(values, number.number, machine)
    groups = _group_ids(values, number.number, meeting, machine.hostname)
    workers = _workers_per_node(values, len(groups), machine)
    name = values.local_addr or machine.hostname
    spec = conf.spec(
        node_id=f"{name}_{machine.pid}",
        nonce="",
        nodes=values.nnodes,
        number=_number_in_group(values, number, groups, conf.ranks),
    )
    policy = _restart_policy(values, groups)
    run_as = _run_as(values)
    python = spelling.path(spelling.variable(machine.environ, "PYTHON_EXEC")) or machine.python
    # Workers find the token and the authorities where the agent was told of them, by an option too, from any folder.
    inherited = {"EVERSTEP_TOKEN_FILE": conf.token_file, "EVERSTEP_TLS_CA": conf.tls_ca}
    return JobSettings(
        said=values,
        run_as=run_as,
        python=python,
        environment=dict(machine.environ)
        | {name: os.path.abspath(path) for name, path in inherited.items() if path},
        use_standbys=not values.no_standby
        and run_as is not RunAs.COMMAND
        and python == machine.python,
        node=msgspec.structs.replace(
            spec,
            machine=conf.node_id or name,
            max_restarts=0 if values.max_restarts == AUTO else values.max_restarts,
            role=values.role,
            local_world_size=workers,
            any_group=_may_go(values, number, groups)
            and spec.ranks is not RankPolicy.INFRASTRUCTURE,
            min_healthy=values.nnodes[0] if policy is RestartPolicyName.MIN_HEALTHY else 0,
            failures_max=values.max_node_failures,
        ),
        replica_groups=groups,
        replica_groups_total=_groups_in_total(values, meeting, len(groups)),
        devices=_split_devices(values, len(groups), machine.devices),
        has_automatic_groups=values.replica_groups == AUTO,
        restart_policy=policy,
        has_automatic_restarts=values.max_restarts == AUTO,
        job_id=_job_id(values, meeting, groups, machine.environ),
        meeting=meeting,
        rendezvous=conf,
        token=_token(conf, meeting, machine.environ),
        log_dir=Path(values.log_dir) if values.log_dir else None,
        log_line_prefix=machine.environ.get("TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE"),
        shutdown_timeout_s=_shutdown_timeout(values, machine.environ),
        monitor=monitor_settings(values),
    )


def _run_as(values: Values) -> RunAs:
    if values.run_path:
        return RunAs.SCRIPT
    if values.module and values.no_python:
        raise ConfigError(
            f"{values.named('module')} and {values.named('no_python')} contradict each other; give one"
        )
    return RunAs.COMMAND if values.no_python else RunAs.MODULE if values.module else RunAs.SCRIPT


def _conf(values: Values) -> RendezvousConf:
    """What has an option too may be said either way."""
    if spelling.word(values.rdzv_conf.get("store_type", "tcp")) != "tcp":
        raise ConfigError(
            f"{values.named('rdzv_conf')}: nodes meet at a lighthouse, so leave store_type out"
        )
    conf = rendezvous_conf(values.rdzv_conf)
    if conf.group and values.has_groups:
        raise ConfigError(
            f"--rdzv-conf group={conf.group}: each replica group has its own; leave it out"
        )
    ranks = conf.ranks
    if not ranks and values.ft_use_infra_group_rank is not None:
        ranks = "infrastructure" if values.ft_use_infra_group_rank else "previous"
    token_file, tls_ca = (
        conf.token_file or values.token_file or "",
        conf.tls_ca or values.tls_ca or "",
    )
    return dataclasses.replace(conf, ranks=ranks, token_file=token_file, tls_ca=tls_ca)


def _token(conf: RendezvousConf, meeting: Meeting, environ: Mapping[str, str]) -> bytes | None:
    token = job_token(None, conf.token_file or None, environ)
    if token is None and meeting.lighthouse_port and not is_loopback(meeting.lighthouse_bind):
        raise ConfigError(
            f"the lighthouse of this job, in a node's agent at {meeting.lighthouse}, is open to the network, and there "
            "is no job token: put one into a file with mode 0600 and set EVERSTEP_TOKEN_FILE (or --token-file) on "
            "every node: (umask 077; head -c 32 /dev/urandom | base64 > token)"
        )
    return token


def _restart_policy(values: Values, groups: tuple[str, ...]) -> RestartPolicyName:
    text = values.restart_policy or values.ft_restart_policy
    if text is None:
        return RestartPolicyName.GROUP if groups else RestartPolicyName.ANY_FAILED
    if text == RestartPolicyName.GROUP.value and not groups and values.replica_groups != AUTO:
        raise ConfigError(
            "--restart-policy=group needs replica groups: give --replica-groups or --replica-group-id"
        )
    return RestartPolicyName(text)


def _job_id(
    values: Values, meeting: Meeting, groups: tuple[str, ...], environ: Mapping[str, str]
) -> str:
    if values.is_given("rdzv_id") or name_in(environ, "EVERSTEP_JOB_ID"):
        found = (
            values.rdzv_id if values.is_given("rdzv_id") else name_in(environ, "EVERSTEP_JOB_ID")
        )
        check_job_id(values.named("rdzv_id"), found)
        return found
    is_own = values.nnodes[1] == 1 and (meeting.is_alone or not groups)
    return secrets.token_hex(8) if is_own else "default"  # nobody else needs to know it


def _shutdown_timeout(values: Values, environ: Mapping[str, str]) -> float:
    for given in (values.shutdown_timeout, values.workers_stop_timeout):
        if given is not None:
            return float(given)
    variable = "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"
    text = spelling.variable(environ, variable)
    return spelling.SECONDS.of(text, variable) if text else float(SHUTDOWN_TIMEOUT_S)


def monitor_settings(values: Values) -> MonitorSettings:
    """What was said about hangs."""
    if values.ft_safety_factor < 1:
        raise ConfigError(
            f"{values.named('ft_safety_factor')}={values.ft_safety_factor:g} must be at least 1, or every usual "
            "interval is a hang"
        )
    given = dict(values.ft_rank_section_timeouts)
    for name, where in {
        "ft_rank_heartbeat_timeout": HEARTBEAT,
        "ft_rank_out_of_section_timeout": OUTSIDE,
    }.items():
        if values.is_given(name):
            given[where] = getattr(values, name)
    limits = LimitPolicy(
        given=given,
        learns=values.ft_timeouts == "auto",
        safety_factor=values.ft_safety_factor,
        floor_s=values.ft_learned_timeout_floor,
        mixed_floor_s=values.ft_learned_mixed_timeout_floor,
    )
    if not 0 < values.ft_suspect_share <= 1:
        raise ConfigError(f"{values.named('ft_suspect_share')} must be above 0, and at most 1")
    hang = HangPolicy(
        soft_share=values.ft_suspect_share,
        initial_s=values.ft_initial_rank_heartbeat_timeout,
        limits=limits,
        stopped_s=values.ft_stopped_timeout,
        uninterruptible_s=values.ft_uninterruptible_timeout,
    )
    return MonitorSettings(
        hang=hang,
        termination_signal=values.ft_rank_termination_signal,
        kill_after_s=values.ft_kill_after,
    )


# ---- replica groups: which ones this node runs, with which devices and ranks


def _group_ids(
    values: Values, node_rank: int | None, meeting: Meeting, hostname: str
) -> tuple[str, ...]:
    """Empty without replica groups. Names that were given, else numbers, else names after the host.

    With N nodes to a group, nodes 0 to N - 1 make up the first groups, and so on. Those that are left over are spares.
    """
    given, count, (nodes_min, nodes_max) = (
        values.replica_group_id,
        values.replica_groups,
        values.nnodes,
    )
    if count == AUTO and given:
        raise ConfigError(
            f"--replica-groups=auto numbers the groups by itself, and {values.named('replica_group_id')} "
            f"calls this one {given}: leave one of them out"
        )
    if count is None or count == AUTO:
        count = 1 if given else 0
    if count == 0:
        if given:
            raise ConfigError(
                f"--replica-group-id={given} and --replica-groups=0 contradict each other; give one"
            )
        return ()
    first, name = 0, given
    if not given and not meeting.is_alone:
        if node_rank is not None and nodes_min == nodes_max:
            first = node_rank // nodes_max * count
            first %= values.num_replica_groups or first + 1
        elif nodes_max == 1:
            name = hostname
        else:
            raise ConfigError(
                f"the nodes of a replica group ({values.named('nnodes')}: {nodes_min} to {nodes_max}) must call it by "
                "one name: give --replica-group-id (or REPLICA_GROUP_ID), the same on each of them"
            )
    if not name:
        return tuple(str(first + index) for index in range(count))
    check_name(
        "--replica-group-id (REPLICA_GROUP_ID)", name, REPLICA_ID_CHARS_MAX - len(f"-{count}")
    )
    return (name,) if count == 1 else tuple(f"{name}-{index}" for index in range(count))


def _groups_in_total(values: Values, meeting: Meeting, groups: int) -> int:
    """How many the first step waits for; 0: not known."""
    given = values.num_replica_groups
    if given and given < groups:
        raise ConfigError(
            f"{values.named('num_replica_groups')}={given} is less than the {groups} replica groups of this node alone"
        )
    return int(given or 0) if given is not None or not meeting.is_alone else groups


def _may_go(values: Values, number: NodeNumber, groups: tuple[str, ...]) -> bool:
    """To another replica group that lacks a node: where nobody said which one this node belongs to."""
    is_numbered = number.number is not None and not values.is_given("replica_group_id")
    return is_numbered and bool(groups) and 1 in (len(groups), values.nnodes[1])


def _number_in_group(
    values: Values, number: NodeNumber, groups: tuple[str, ...], ranks: str
) -> NodeNumber:
    nodes_max = values.nnodes[1]
    if groups and number.number is not None:
        # A spare may come to a group where another node has its number.
        is_free = _may_go(values, number, groups) and ranks != RankPolicy.INFRASTRUCTURE.value
        return dataclasses.replace(
            number, number=None if is_free else number.number % nodes_max, tasks=0
        )
    if (
        values.is_given("node_rank")
        and values.node_rank >= nodes_max
        and ranks in ("", "infrastructure")
    ):
        raise ConfigError(
            f"{values.named('node_rank')}={values.node_rank} is beyond the {nodes_max} nodes of "
            f"{values.named('nnodes')}: nodes are numbered from 0"
        )
    return number


def _split_devices(
    values: Values, groups: int, devices: tuple[str, ...]
) -> tuple[tuple[str, ...], ...]:
    """A share for each group, in order; () where they are not split. Raises ConfigError where they cannot be."""
    if groups < 2 or not devices or values.share_devices:
        return ()
    if len(devices) % groups:
        raise ConfigError(
            f"{len(devices)} devices cannot be split between {groups} replica groups: set CUDA_VISIBLE_DEVICES to a "
            "multiple of that (or to nothing, to train on the CPU), or let all see all of them with --share-devices"
        )
    share = len(devices) // groups
    return tuple(devices[index * share : (index + 1) * share] for index in range(groups))


def _workers_per_node(values: Values, groups: int, machine: Machine) -> int:
    """Of one group. `auto` and `gpu` count its share of the devices."""
    text, name = values.nproc_per_node, values.named("nproc_per_node")
    if text == "cpu" or (text == "auto" and not machine.devices and machine.accelerator != "hip"):
        return machine.cpus
    if text in ("gpu", "auto") and machine.devices:
        return len(machine.devices) // (groups if groups > 1 and not values.share_devices else 1)
    if text in ("gpu", "auto", "xpu"):
        why = (
            "the installed torch has no CUDA"
            if machine.accelerator == "cpu"
            else "no CUDA device is visible"
        )
        raise ConfigError(
            f"{name}={text}: {why}, and no other devices are counted; give the number of workers, or cpu"
        )
    if not text.isdecimal() or not 0 < int(text) <= WORKERS_MAX:
        raise ConfigError(
            f"{name}={text} must be a number from 1 to {WORKERS_MAX}, auto, gpu or cpu"
        )
    return int(text)
