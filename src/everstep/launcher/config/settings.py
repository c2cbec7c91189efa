"""Turns the options of `everstep run` into JobSettings, which is all that an agent needs to know.

options.py parses each option separately. Here the options are combined with each other, and with
the machine's devices and environment. Options that contradict each other raise a ConfigError.
"""

import dataclasses
import enum
import os
import re
import secrets
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from everstep.core.hangs.clocks import HangPolicy
from everstep.core.hangs.limits import HEARTBEAT, OUTSIDE, LimitPolicy
from everstep.core.rendezvous.node_messages import NodeSpec, RankPolicy
from everstep.core.restarts.restart_config import RestartPolicyName
from everstep.core.types import WORKERS_MAX
from everstep.errors import ConfigError
from everstep.launcher.config.command_line import completion, make_parser
from everstep.launcher.config.endpoints import Endpoints, Failover, where_to_meet
from everstep.launcher.config.machine import Machine, this_machine
from everstep.launcher.config.named_groups import (
    group_ids,
    groups_in_total,
    groups_scheduled,
    groups_to_choose_from,
    may_change_group,
    placement_in_group,
    split_devices,
)
from everstep.launcher.config.option_kinds import AUTO
from everstep.launcher.config.option_table import LIGHTHOUSE_LIMITS, SCRIPT
from everstep.launcher.config.options import ParsedOptions, read
from everstep.monitor.reader import MonitorSettings
from everstep.settings import receiver, spelling
from everstep.settings.checks import check_duration, check_job_id
from everstep.settings.config import job_token, name_in
from everstep.settings.hosts import is_loopback
from everstep.settings.rendezvous_conf import (
    NodePlacement,
    RendezvousConf,
    rendezvous_conf,
    scheduled,
)
from everstep.settings.worker_environment import without_job

SHUTDOWN_TIMEOUT_S = 30.0  # torchrun's default
# With --restart-on-hang, this is the default of --max-restarts.
RESTARTS_ON_HANG = 3


class RunAs(enum.Enum):
    """Says whether a worker runs a script, a module or any program."""

    SCRIPT = "script"  # python script.py
    MODULE = "module"  # python -m module
    # The program is looked up in the PATH of the worker's environment.
    COMMAND = "command"


@dataclasses.dataclass(frozen=True, kw_only=True)
class JobSettings:
    """Says what to run, on how many nodes, where they meet, and what follows a failure."""

    # All options, as parsed (option_table.py). Those that need no combining have no field below.
    options: ParsedOptions
    run_as: RunAs
    # The workers' Python: PYTHON_EXEC if that is set, as under torchrun, and else the agent's own.
    python: str
    # Workers inherit these variables.
    environment: Mapping[str, str] = dataclasses.field(repr=False)
    # Whether preloaded interpreters are kept for restarts (starter.py). This is False with
    # --no-standby, with --no-python, or if the workers use another interpreter than the agent.
    use_standbys: bool

    # What this node tells the lighthouse about itself. Its `nonce`, a random id, is empty here:
    # each of the node's groups has a rendezvous of its own, which fills it in.
    node: NodeSpec
    # The replica groups that have ranks on this node. It is empty if the job has none.
    replica_groups: tuple[str, ...]
    # The number of groups that the first step waits for (NUM_REPLICA_GROUPS), or 0 if unknown.
    replica_groups_total: int
    # The most groups that --nnodes or the scheduler has room for, or 0 if they do not say.
    replica_groups_max: int = 0
    # The CUDA_VISIBLE_DEVICES of each of `replica_groups`. It is empty if the GPUs are not split.
    devices: tuple[tuple[str, ...], ...]

    # True with `--replica-groups auto`: each node, or on a single node each worker, is a group.
    # In that case this file fills the other fields as for a job without replica groups, and
    # automatic_groups.py later derives the settings with groups from them.
    has_automatic_groups: bool = False

    restart_policy: RestartPolicyName
    # True with `--max-restarts auto`: workers are restarted as long as the job makes progress.
    has_automatic_restarts: bool = False

    # The job's name (--rdzv-id) at the lighthouse. Workers get it as TORCHELASTIC_RUN_ID.
    job_id: str
    # Where the lighthouse and the workers' TCPStore are, and whether this node hosts them.
    endpoints: Endpoints
    # The values of --rdzv-conf.
    rendezvous: RendezvousConf
    # The job token: the secret that the lighthouse and its clients share.
    token: bytes | None = dataclasses.field(repr=False)

    # The folder for the workers' logs. With None, they go to a temporary folder.
    log_dir: Path | None
    # The template for the prefix of the workers' lines on the console. It may use ${role_name},
    # ${rank}, ${local_rank} and ${hostname}.
    log_line_prefix: str | None

    # The grace period between the first signal and SIGKILL. With 0 a worker is killed at once.
    shutdown_timeout_s: float
    # An option or a variable has set that period.
    is_shutdown_timeout_given: bool
    # How hanging ranks are detected and ended.
    monitor: MonitorSettings
    # The URL or shell command that gets the job's alarms (--notify).
    notify: receiver.Receiver | None = None

    @property
    def workers_on_node(self) -> int:
        """The number of workers on this node, in all its groups together."""
        return self.node.local_world_size * max(1, len(self.replica_groups))

    @property
    def outwaits_lighthouse(self) -> bool:
        """Whether a replica group's node waits without a limit for a lighthouse that has gone.

        Under failover the missing voters may be in repair, and the survivors need this node then.
        """
        has_failover = self.endpoints.failover is not Failover.OFF
        return has_failover and not self.rendezvous.is_join_timeout_given

    @property
    def token_file(self) -> Path | None:
        """Return the path of the job's token file, or None if no file was given."""
        return Path(self.rendezvous.token_file) if self.rendezvous.token_file else None


def settings_of(arguments: Sequence[str], environ: Mapping[str, str]) -> JobSettings:
    """Return the settings of `everstep run ARGUMENTS` on this machine. Raises ConfigError."""
    # If a worker of another job has started this command, drop the variables of that job.
    environ = without_job(environ)
    options = read(arguments, environ)
    if options.print_completion:
        sys.stdout.write(completion(options.print_completion))
        raise SystemExit(0)
    if options.ft_control_only:
        raise ConfigError(
            "--ft-control-only is not supported: run `everstep lighthouse` on that host"
        )
    if not options.script:
        make_parser().error(f"the following arguments are required: {SCRIPT}")
    return job_settings(options, this_machine(environ))


def job_settings(options: ParsedOptions, machine: Machine) -> JobSettings:
    """Combine the options with the machine's devices and environment.

    Raises ConfigError if the options contradict each other or do not fit the machine. This may make
    a DNS lookup, to find out whether an endpoint is this machine.
    """
    for name in ("lighthouse", "token_file", "tls_ca", "discovery_dir"):
        if options.is_given(name) and not getattr(options, name):
            raise ConfigError(f"{options.named(name)} is empty: give it a value, or omit it")
    if re.match(r"\w+://[^/@]*:[^/@]*@", options.discovery_dir or ""):
        raise ConfigError(
            f"{options.named('discovery_dir')} has a password, which logs and the status would show: "
            "give it in fsspec's variable, such as FSSPEC_SFTP_PASSWORD"
        )
    for name in filter(options.is_given, LIGHTHOUSE_LIMITS):
        check_duration(options.named(name), getattr(options, name))
    conf = _rendezvous_conf(options)
    # This node's number comes from a scheduler such as Slurm, unless --node-rank gives it.
    placement = scheduled(machine.environ)
    if options.is_given("node_rank"):
        placement = NodePlacement(number=options.node_rank, is_meant_as_rank=True)
    endpoints = where_to_meet(options, placement.number, machine)
    groups = group_ids(options, placement, endpoints, machine.hostname)
    node = _node_spec(options, conf, placement, groups, machine)
    policy = _restart_policy(options, groups)
    run_as = _run_as(options)
    python = spelling.path(spelling.variable(machine.environ, "PYTHON_EXEC")) or machine.python
    min_healthy = options.min_nodes if policy is RestartPolicyName.MIN_HEALTHY else 0
    node = msgspec.structs.replace(
        node, max_restarts=_max_restarts(options), min_healthy=min_healthy
    )
    can_use_standbys = run_as is not RunAs.COMMAND and python == machine.python
    shutdown_timeout_s = _given_shutdown_timeout(options, machine.environ)
    return JobSettings(
        options=options,
        run_as=run_as,
        python=python,
        environment=_inherited_environment(conf, machine.environ),
        use_standbys=can_use_standbys and not options.no_standby,
        node=node,
        replica_groups=groups,
        replica_groups_total=groups_in_total(options, endpoints, len(groups)),
        replica_groups_max=0
        if endpoints.is_alone
        else groups_scheduled(options, placement, groups),
        devices=split_devices(options, len(groups), machine.devices),
        has_automatic_groups=options.replica_groups == AUTO,
        restart_policy=policy,
        has_automatic_restarts=options.max_restarts == AUTO,
        job_id=_job_id(options, endpoints, groups, machine.environ),
        endpoints=endpoints,
        rendezvous=conf,
        token=_token(conf, endpoints, machine.environ),
        log_dir=Path(options.log_dir) if options.log_dir else None,
        log_line_prefix=(
            options.log_line_prefix_template
            or machine.environ.get("TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE")
        ),
        shutdown_timeout_s=SHUTDOWN_TIMEOUT_S if shutdown_timeout_s is None else shutdown_timeout_s,
        is_shutdown_timeout_given=shutdown_timeout_s is not None,
        monitor=monitor_settings(options),
        notify=receiver.receiver(options.notify or "", options.named("notify"), machine.environ),
    )


def _node_spec(
    options: ParsedOptions,
    conf: RendezvousConf,
    placement: NodePlacement,
    groups: tuple[str, ...],
    machine: Machine,
) -> NodeSpec:
    """Return what this node tells the lighthouse about itself, without the fields on restarts."""
    workers_per_group = _workers_per_group(options, len(groups), machine)
    host = options.local_addr or machine.hostname
    node = conf.spec(
        # --rdzv-conf may override this id. The pid gives the next agent on this machine another id.
        node_id=f"{host}_{machine.pid}",
        nonce="",
        nodes=options.nnodes,
        placement=placement_in_group(options, placement, groups, conf.ranks),
    )
    scheduler_fixes_ranks = node.ranks is RankPolicy.INFRASTRUCTURE
    # Whether the lighthouse may send this node to another group that lacks a node.
    any_group = may_change_group(options, placement, groups) and not scheduler_fixes_ranks
    return msgspec.structs.replace(
        node,
        # The lighthouse excludes a bad machine by this name, so the name contains no pid.
        machine=options.node_name or conf.node_id or host,
        role=options.role,
        local_world_size=workers_per_group,
        any_group=any_group,
        groups_to_choose_from=groups_to_choose_from(options, placement, groups),
        failures_max=options.max_node_failures,
    )


def _max_restarts(options: ParsedOptions) -> int:
    """Return the maximum number of restarts, and check the options that need step counting."""
    for name in ("restart_on_hang", "watch_stragglers"):
        if getattr(options, name) and options.no_step_watch:
            raise ConfigError(
                f"{options.named(name)} needs the step counting that "
                f"{options.named('no_step_watch')} turns off; specify only one"
            )
    if options.hang_timeout is not None and not options.restart_on_hang:
        raise ConfigError(
            f"{options.named('hang_timeout')} requires --restart-on-hang: pass that too"
        )
    if options.restart_on_hang and not options.is_given("max_restarts"):
        return RESTARTS_ON_HANG
    # `auto` is not a number. JobSettings carries it as `has_automatic_restarts` instead.
    return 0 if options.max_restarts == AUTO else options.max_restarts


def _inherited_environment(conf: RendezvousConf, environ: Mapping[str, str]) -> dict[str, str]:
    """Return the workers' copy of the agent's environment, which lacks EVERSTEP_NOTIFY.

    Workers do not see the agent's options, so --token-file and --tls-ca reach them as variables.
    The paths are absolute, since a script may change its working directory.
    """
    inherited = dict(environ)
    # EVERSTEP_NOTIFY is a secret, and scripts often print or upload their environment.
    inherited.pop(receiver.VARIABLE, None)
    if conf.token_file:
        inherited["EVERSTEP_TOKEN_FILE"] = os.path.abspath(conf.token_file)
    if conf.tls_ca:
        inherited["EVERSTEP_TLS_CA"] = os.path.abspath(conf.tls_ca)
    return inherited


def _run_as(options: ParsedOptions) -> RunAs:
    # --run-path overrides both -m and --no-python.
    if options.run_path:
        return RunAs.SCRIPT
    if options.module and options.no_python:
        raise ConfigError(
            f"{options.named('module')} and {options.named('no_python')} conflict; specify only one"
        )
    if options.no_python:
        return RunAs.COMMAND
    return RunAs.MODULE if options.module else RunAs.SCRIPT


def _rendezvous_conf(options: ParsedOptions) -> RendezvousConf:
    """Parse `--rdzv-conf`. A missing key defaults to the equivalent option, such as --tls-ca."""
    if spelling.word(options.rdzv_conf.get("store_type", "tcp")) != "tcp":
        raise ConfigError(
            f"{options.named('rdzv_conf')}: the rendezvous uses a lighthouse, so remove store_type"
        )
    conf = rendezvous_conf(options.rdzv_conf)
    if conf.group and options.has_explicit_groups:
        raise ConfigError(
            f"--rdzv-conf group={conf.group}: each replica group already has its own rendezvous, "
            "so omit it"
        )
    ranks = conf.ranks
    if not ranks and options.ft_use_infra_group_rank is not None:
        ranks = "infrastructure" if options.ft_use_infra_group_rank else "previous"
    return dataclasses.replace(
        conf,
        ranks=ranks,
        token_file=conf.token_file or options.token_file or "",
        tls_ca=conf.tls_ca or options.tls_ca or "",
    )


def _token(conf: RendezvousConf, endpoints: Endpoints, environ: Mapping[str, str]) -> bytes | None:
    """Return the job token (the job's shared secret), or None if there is none.

    Raises ConfigError if an agent would open its lighthouse to the network without a token.
    """
    token = job_token(None, conf.token_file or None, environ)
    # `has_agreed_port` means that an agent runs the lighthouse, at a port that all nodes know.
    if token is None and endpoints.has_agreed_port and not is_loopback(endpoints.lighthouse_bind):
        raise ConfigError(
            f"the lighthouse of this job, in a node's agent at {endpoints.lighthouse}, is open to "
            "the network, and there is no job token: put one into a file with mode 0600 and set "
            "EVERSTEP_TOKEN_FILE (or --token-file) on every node: (umask 077; head -c 32 "
            "/dev/urandom | base64 > token)"
        )
    return token


def _restart_policy(options: ParsedOptions, groups: tuple[str, ...]) -> RestartPolicyName:
    text = options.restart_policy or options.ft_restart_policy
    if text is None:
        return RestartPolicyName.GROUP if groups else RestartPolicyName.ANY_FAILED
    # Automatic groups are not listed in `groups` yet.
    if text == RestartPolicyName.GROUP.value and not groups and options.replica_groups != AUTO:
        raise ConfigError("--restart-policy=group needs replica groups: add --replica-groups auto")
    return RestartPolicyName(text)


def _job_id(
    options: ParsedOptions,
    endpoints: Endpoints,
    groups: tuple[str, ...],
    environ: Mapping[str, str],
) -> str:
    is_given = options.is_given("rdzv_id")
    job_id = options.rdzv_id if is_given else name_in(environ, "EVERSTEP_JOB_ID")
    if is_given or job_id:
        check_job_id(options.named("rdzv_id"), job_id)
        return job_id
    # With replica groups, `max_nodes` limits only one group. Other nodes may bring more groups.
    may_other_groups_join = bool(groups) and not endpoints.is_alone
    # A job that no other node will join can have a random name.
    is_private = options.max_nodes == 1 and not may_other_groups_join
    return secrets.token_hex(8) if is_private else "default"


def _given_shutdown_timeout(options: ParsedOptions, environ: Mapping[str, str]) -> float | None:
    # These are two names for one option.
    for given in (options.shutdown_timeout, options.workers_stop_timeout):
        if given is not None:
            return float(given)
    variable = "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"
    text = spelling.variable(environ, variable)
    return spelling.SECONDS.parse(text, variable) if text else None


def monitor_settings(options: ParsedOptions) -> MonitorSettings:
    """Return how hangs are detected, from the `--ft-*` options. Raises ConfigError."""
    if options.ft_safety_factor < 1:
        raise ConfigError(
            f"{options.named('ft_safety_factor')}={options.ft_safety_factor:g} must be at least 1, "
            "or every normal interval would count as a hang"
        )
    # The timeouts that the user has given. A key is the name of a section of the script, or one of
    # two special keys: for the time between heartbeats, and for the time outside of any section.
    given = dict(options.ft_rank_section_timeouts)
    if options.is_given("ft_rank_heartbeat_timeout"):
        given[HEARTBEAT] = options.ft_rank_heartbeat_timeout
    if options.is_given("ft_rank_out_of_section_timeout"):
        given[OUTSIDE] = options.ft_rank_out_of_section_timeout
    limits = LimitPolicy(
        given=given,
        learns=options.ft_timeouts == "auto",
        safety_factor=options.ft_safety_factor,
        floor_s=options.ft_learned_timeout_floor,
        mixed_floor_s=options.ft_learned_mixed_timeout_floor,
    )
    if not 0 < options.ft_suspect_share <= 1:
        raise ConfigError(f"{options.named('ft_suspect_share')} must be above 0, and at most 1")
    hang = HangPolicy(
        soft_share=options.ft_suspect_share,
        initial_s=options.ft_initial_rank_heartbeat_timeout,
        limits=limits,
        stopped_s=options.ft_stopped_timeout,
        uninterruptible_s=options.ft_uninterruptible_timeout,
    )
    return MonitorSettings(
        hang=hang,
        termination_signal=options.ft_rank_termination_signal,
        kill_after_s=options.ft_kill_after,
    )


def _workers_per_group(options: ParsedOptions, groups: int, machine: Machine) -> int:
    """Return how many workers each replica group has on this node.

    `groups` is the number of groups on this node. With `--nproc-per-node auto` or `gpu`, a group
    has one worker for each of its GPUs.
    """
    text = options.nproc_per_node
    name = options.named("nproc_per_node")
    # `machine.devices` does not list ROCm GPUs, so with a ROCm build an empty list proves nothing.
    has_no_gpus = not machine.devices and machine.accelerator != "hip"
    if text == "cpu" or (text == "auto" and has_no_gpus):
        return machine.cpus
    if text in ("gpu", "auto") and machine.devices:
        if groups > 1 and not options.share_devices:
            return len(machine.devices) // groups
        return len(machine.devices)
    if text in ("gpu", "auto", "xpu"):
        # The devices cannot be counted. That is so for `gpu` without a CUDA device, for `auto` on
        # ROCm, and always for `xpu`.
        why = (
            "the installed torch has no CUDA"
            if machine.accelerator == "cpu"
            else "no CUDA device is visible"
        )
        raise ConfigError(
            f"{name}={text}: {why}, and no other devices are counted; give the number of workers, "
            "or cpu"
        )
    if not text.isdecimal() or not 0 < int(text) <= WORKERS_MAX:
        raise ConfigError(
            f"{name}={text} must be a number from 1 to {WORKERS_MAX}, auto, gpu or cpu"
        )
    return int(text)
