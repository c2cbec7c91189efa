"""The settings of a Manager and of a lighthouse, and how the environment fills them in.

An argument wins over the environment, and the environment over the default. A wrong value raises a
ConfigError that names the argument or variable, the value, and the remedy. The variables are
explained in docs/reference/command-line.md.

`os.environ` is read here, in cli.py, worker_environment.py, launcher/script.py and
commands/fault_injection/probe.py. Other modules get it as an argument. This module writes only torch's NCCL
variables (nccl_variables.py).
"""

import dataclasses
import enum
import logging
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from everstep.core.types import REPLICA_GROUPS_MAX, REPLICA_ID_CHARS_MAX
from everstep.errors import ConfigError
from everstep.settings import addresses, spelling
from everstep.settings.checks import (
    check_count,
    check_duration,
    check_flag,
    check_job_id,
    check_name,
    one_or_several,
)
from everstep.settings.hosts import LIGHTHOUSE_PORT, is_loopback, lighthouse_url
from everstep.settings.nccl_variables import NCCL_VARIABLES
from everstep.settings.networks import NETWORK_VARIABLES
from everstep.settings.receiver import Receiver, receiver
from everstep.settings.removed import refuse
from everstep.settings.tokens import check_token, read_token_file, token_in
from everstep.settings.worker_environment import (
    LIGHTHOUSE_ERROR,
    Grouping,
    group_and_rank,
    grouping,
)

GROUP_RANKS_MAX = 10_000
WORKER_CHARS_MAX = 128

# If a script passes none of these, its process's lighthouse and group come from the launcher.
PLACE_ARGUMENTS = ("lighthouse", "replica_group_id", "group_size")


class JoinMode(enum.Enum):
    """How a group joins a running job."""

    # The group follows the job's steps without contributing to them, until it has the whole state.
    RUN_ALONG = "run_along"
    # The members pause until the group has the whole state.
    WAIT = "wait"
    # Nobody has chosen. The members pause, since the script may assume that every committed step
    # counts on every group. This becomes RUN_ALONG as soon as the script's loop is known not to
    # (`JoinChoice.prefer_catch_up`).
    UNCHOSEN = ""


@dataclasses.dataclass(frozen=True, kw_only=True)
class GroupSettings:
    """This process's rank in its replica group, and how it finds rank 0, the group's leader."""

    rank: int = 0
    size: int = 1
    # The TCPStore in which the leader publishes its address, usually torchrun's. With None the
    # leader uses the store of the script's own process group.
    store: tuple[str, int] | None = None
    # The namespace of the store key under which the leader's address is published.
    namespace: str = ""

    def __post_init__(self) -> None:
        check_count("group_size (WORLD_SIZE)", self.size, 1, GROUP_RANKS_MAX)
        check_count("group_rank (RANK)", self.rank, 0, self.size - 1)


@dataclasses.dataclass(frozen=True, kw_only=True)
class ManagerSettings:
    """A Manager's settings, made by `manager_settings`. An invalid value raises ConfigError."""

    # A URL, as `lighthouse_url` returns it. With None the group trains alone, without a network.
    lighthouse: str | None = None
    job_id: str = "default"
    token: bytes | None = dataclasses.field(default=None, repr=False)
    # The file that the token was read from. It appears in the commands that messages suggest.
    token_file: Path | None = dataclasses.field(default=None, compare=False)
    tls_ca: Path | None = None
    replica_group_id: str = "0"
    replica_groups: int = 0  # 0 if it is not known
    # The most groups that the job may grow to, or 0 if that was not given.
    max_replica_groups: int = 0
    min_replicas: int = 1
    connect_timeout_s: float = 30.0
    collective_timeout_s: float = 300.0
    drain_grace_s: float = 20.0
    proactive_recovery: bool = True
    backend: str = "gloo"
    # This is a transport's name, or the transport itself (replica_groups/recovery/transports.py).
    recovery_transport: object = "http"
    # These are the TORCH_* variables as they were before `manager_settings` set NCCL_VARIABLES.
    # replica_groups/collectives/nccl.py looks in them for values that would end this process when a peer dies.
    nccl_environment: Mapping[str, str] = dataclasses.field(default_factory=dict, repr=False)
    # These are the variables that choose a network interface (networks.py).
    network_environment: Mapping[str, str] = dataclasses.field(default_factory=dict, repr=False)
    group: GroupSettings = dataclasses.field(default_factory=GroupSettings)
    # The id by which the agent (`everstep run`) knows this process. It is empty without an agent.
    worker: str = ""
    # The file in which this process tells its agent how many steps it has committed.
    steps_file: str = ""

    @property
    def announced_groups(self) -> int:
        """How many replica groups the job has when all are there."""
        return max(1, self.replica_groups)

    def __post_init__(self) -> None:
        if self.backend not in ("gloo", "nccl"):
            raise ConfigError(
                f"backend={self.backend!r} is unknown; use gloo, or nccl for tensors on GPUs"
            )
        check_flag("proactive_recovery", self.proactive_recovery)
        for name in ("collective_timeout_s", "drain_grace_s", "connect_timeout_s"):
            check_duration(name, getattr(self, name))
        check_job_id("job_id", self.job_id)
        check_token("token", self.token)
        check_name(
            "replica_group_id (REPLICA_GROUP_ID)", self.replica_group_id, REPLICA_ID_CHARS_MAX
        )
        # `worker` may be empty, which `check_name` would refuse.
        check_name("EVERSTEP_WORKER", self.worker or "none", WORKER_CHARS_MAX)
        check_count(
            "replica_groups (NUM_REPLICA_GROUPS)", self.replica_groups, 0, REPLICA_GROUPS_MAX
        )
        check_count("min_replicas", self.min_replicas, 1, REPLICA_GROUPS_MAX)
        check_count("EVERSTEP_MAX_REPLICA_GROUPS", self.max_replica_groups, 0, REPLICA_GROUPS_MAX)
        if 0 < self.replica_groups < self.min_replicas:
            raise ConfigError(
                f"min_replicas={self.min_replicas} is above the number of replica groups, "
                f"{self.replica_groups}: no step would ever commit; lower min_replicas or raise "
                "NUM_REPLICA_GROUPS"
            )

    @property
    def groups_max(self) -> int:
        """How many groups the job's world size counts, or 0 if that is not known."""
        return max(self.max_replica_groups, self.replica_groups)

    @property
    def rank_name(self) -> str:
        return f"{self.replica_group_id}/{self.group.rank}"


@dataclasses.dataclass(frozen=True, kw_only=True)
class LighthouseSettings:
    """The settings of an `es.Lighthouse`.

    Durations are in seconds. An invalid value raises ConfigError.

    - `bind`, `port`: where it listens. Port 0 takes any free port. Any address but loopback needs a
      `token`.
    - `min_replicas`: a job does not train with fewer groups.
    - `join_timeout_s`: how long a new job waits for expected groups before it begins without them.
    - `heartbeat_timeout_s`: how long a group may go without a heartbeat before it is suspected to
      have failed.
    - `link_grace_s`: how long a group may take to reconnect after its connection has closed.
    - `node_timeout_s`: how long a node may go without a heartbeat before it counts as lost.
    - `stuck_timeout_s`: how long one group may keep all others waiting. With None the timeout is
      learned from each job's steps. It is then at least `stuck_floor_s`. In the first steps of a
      process, the timeout is at least `stuck_initial_s`.
    - `stuck_kill_timeout_s`: when a group that was evicted for that reason is killed. With None
      that is after six times its timeout, and at least ten minutes. It is a minute if the
      others cannot train without the group.
    - `state_dir`: the directory that stores the jobs' state. Without it or `state`, that state is
      lost when the process exits.
    - `state`: with `etcd://HOST:PORT/PREFIX`, the jobs' state is stored in etcd. This lighthouse
      then stands by while another one serves the jobs.
    - `token`: the job token, with which every client must authenticate.
    - `shown_token_file`: the commands that the lighthouse suggests get this as `--token-file`.
    - `tls_cert`, `tls_key`: with these files it serves TLS.
    - `jobs`: only these jobs are served. If it is empty, any job is served, up to `jobs_max` at
      once.
    - `events_kept_max`: how many events of each job are kept for late subscribers.
    - `own_user_reads`: this user's processes on this machine may read over HTTP without the token.
    - `notify`, `notify_goodput`: as `--notify` and `--notify-goodput` of `everstep lighthouse`.
    """

    bind: str = "127.0.0.1"
    port: int = LIGHTHOUSE_PORT
    min_replicas: int = 1
    join_timeout_s: float = 10.0
    heartbeat_timeout_s: float = 2.0
    link_grace_s: float = 0.02
    node_timeout_s: float = 6.0
    stuck_timeout_s: float | None = None
    stuck_floor_s: float = 10.0
    stuck_initial_s: float = 300.0
    stuck_kill_timeout_s: float | None = None
    state_dir: Path | None = None
    state: str = ""
    token: bytes | None = dataclasses.field(default=None, repr=False)
    tls_cert: Path | None = None
    tls_key: Path | None = None
    jobs: tuple[str, ...] = ()
    jobs_max: int = 1000
    events_kept_max: int = 4096
    own_user_reads: bool = False
    shown_token_file: str = ""
    notify: Receiver | None = None
    notify_goodput: float = 0.8

    def __post_init__(self) -> None:
        self._normalize()
        check_count("port", self.port, 0, addresses.PORT_MAX)
        check_count("min_replicas", self.min_replicas, 1, REPLICA_GROUPS_MAX)
        check_count("jobs_max", self.jobs_max, 1, 1_000_000)
        check_count("events_kept_max", self.events_kept_max, 1, 1_000_000)
        for name, value in vars(self).items():
            if name.endswith("_s") and value is not None:
                check_duration(name, value)
        check_token("token", self.token)
        for job_id in self.jobs:
            check_job_id("jobs", job_id)
        if self.state and self.state_dir is not None:
            raise ConfigError(
                "--state and --state-dir both specify where jobs are stored: use only one of them"
            )
        if self.token is None and not is_loopback(self.bind):
            raise ConfigError(
                f"bind={self.bind} opens the lighthouse to the network, and there is no job "
                "token: pass --token-file (EVERSTEP_TOKEN_FILE), or bind 127.0.0.1"
            )
        if (self.tls_cert is None) != (self.tls_key is None):
            raise ConfigError(
                "--tls-cert and --tls-key must be used together: pass both, or neither"
            )

    def _normalize(self) -> None:
        """Convert `LOCALHOST` to `localhost`, `[::1]` to `::1`, `~` to the home folder."""
        if not spelling.unquoted(self.bind):
            raise ConfigError("bind is empty: give an address, such as 127.0.0.1 or 0.0.0.0")
        object.__setattr__(self, "bind", addresses.HOST.parse(self.bind, "bind"))
        object.__setattr__(self, "jobs", one_or_several(self.jobs))
        notify: object = self.notify
        if isinstance(notify, str):
            object.__setattr__(self, "notify", receiver(notify, "notify", os.environ))
        for name in ("state_dir", "tls_cert", "tls_key"):
            if getattr(self, name) is not None:
                object.__setattr__(self, name, path_of(getattr(self, name)))

    @property
    def heartbeat_interval_s(self) -> float:
        return self.heartbeat_timeout_s / 4


# ---- settings from arguments and the environment


def manager_settings(
    *,
    lighthouse: str | None = None,
    job_id: str | None = None,
    token: bytes | None = None,
    token_file: str | Path | None = None,
    tls_ca: str | Path | None = None,
    replica_group_id: str | int | None = None,
    replica_groups: int | None = None,
    proactive_recovery: bool | None = None,
    group_rank: int | None = None,
    group_size: int | None = None,
    environ: Mapping[str, str] | None = None,
    **others: Any,
) -> ManagerSettings:
    """Return a Manager's settings. An argument that is None is taken from the environment.

    `others` are the fields of ManagerSettings that have no environment variable. Raises ConfigError
    for an invalid argument or variable.
    """
    env = os.environ if environ is None else environ
    # The script's existing process groups still use the values from before the update below.
    # Save those values, so that replica_groups/collectives/nccl.py can check them.
    nccl_environment = {name: value for name, value in env.items() if name.startswith("TORCH_")}
    if others.get("backend") == "nccl" and environ is None:
        os.environ.update(NCCL_VARIABLES)
    address = lighthouse
    address_source = "lighthouse"
    if address is None:
        if error := env.get(LIGHTHOUSE_ERROR):
            raise ConfigError(error)
        address_source = spelling.variable_or_torchfts(env, "EVERSTEP_LIGHTHOUSE")
        address = spelling.variable(env, address_source) or None
    ca_path = tls_ca if tls_ca is not None else spelling.variable(env, "EVERSTEP_TLS_CA")
    group_name = (
        str(replica_group_id) if replica_group_id is not None else name_in(env, "REPLICA_GROUP_ID")
    )
    if address is not None and not group_name:
        raise ConfigError(
            "this replica group has no name: set REPLICA_GROUP_ID (0, 1, 2, …), or pass "
            "replica_group_id"
        )
    if job_id is None:
        job_id = name_in(env, "EVERSTEP_JOB_ID") or "default"
    if replica_groups is None:
        replica_groups = count_in(env, "NUM_REPLICA_GROUPS")
    if proactive_recovery is None:
        variable = spelling.variable_or_torchfts(env, "EVERSTEP_PROACTIVE_RECOVERY")
        proactive_recovery = _flag_in(env, variable, default="1")
    return ManagerSettings(
        lighthouse=lighthouse_url(address, address_source) if address is not None else None,
        job_id=job_id,
        token=job_token(token, token_file, env),
        token_file=token_path(token_file, env) if token is None else None,
        tls_ca=path_of(ca_path) if ca_path else None,
        replica_group_id=group_name or "0",
        replica_groups=replica_groups,
        max_replica_groups=count_in(env, "EVERSTEP_MAX_REPLICA_GROUPS"),
        nccl_environment=nccl_environment,
        network_environment={name: env[name] for name in NETWORK_VARIABLES if name in env},
        proactive_recovery=proactive_recovery,
        group=own_group(group_rank, group_size, env),
        worker=env.get("EVERSTEP_WORKER", ""),
        steps_file=env.get("EVERSTEP_STEPS_FILE", ""),
        **others,
    )


def name_from_agent(*, lighthouse: str | None, group_size: int | None) -> str:
    """Return the name under which `everstep run` reports a Manager's replica group, or "".

    There is none without an agent, or if the Manager's arguments ask for another lighthouse or
    for a group of other ranks.
    """
    name, _ = group_and_rank()
    agents_address = named_lighthouse(None)
    if not name or not agents_address or group_size not in (None, own_group().size):
        return ""
    is_elsewhere = lighthouse and lighthouse_url(lighthouse) != lighthouse_url(agents_address)
    return "" if is_elsewhere else name


def warn_of_second_name(settings: ManagerSettings) -> None:
    """Warn if the script has given its group another name than `everstep run` has."""
    name = name_from_agent(lighthouse=settings.lighthouse, group_size=settings.group.size)
    is_agents_job = settings.job_id == named_job(None)
    if name not in ("", settings.replica_group_id) and is_agents_job and settings.group.rank == 0:
        logging.getLogger("everstep").warning(
            "replica_group_id=%r renames the group that `everstep run` has started as %s, so the "
            "status counts it twice. Remove the argument, or pass --replica-group-id instead",
            settings.replica_group_id,
            name,
        )


def join_mode(join: str | None) -> JoinMode:
    """Return the mode that `join` names, or else EVERSTEP_JOIN, or else that of the launcher.

    Raises ConfigError for an unknown mode.
    """
    name = "join" if join is not None else "EVERSTEP_JOIN"
    if join is None:
        join = spelling.unquoted(os.environ.get("EVERSTEP_JOIN", "")) or None
    if join is None:
        return JoinMode.RUN_ALONG if grouping() is Grouping.AUTOMATIC else JoinMode.UNCHOSEN
    if join not in ("run_along", "wait"):
        raise ConfigError(f"{name}={join!r} is unknown; use 'run_along' or 'wait'")
    return JoinMode(join)


def skips_max(max_skips: int | None) -> int | None:
    """Return `max_skips`, or else EVERSTEP_MAX_SKIPS, or else None. Raises ConfigError."""
    name = "max_skips" if max_skips is not None else "EVERSTEP_MAX_SKIPS"
    if max_skips is None:
        if not spelling.unquoted(os.environ.get(name, "")):
            return None
        max_skips = count_in(os.environ, name)
    check_count(name, max_skips, 0, 1 << 31)
    return max_skips


def own_group(
    rank: int | None = None, size: int | None = None, environ: Mapping[str, str] | None = None
) -> GroupSettings:
    """Return this process's rank in its replica group, the group's size, and the group's store.

    Raises ConfigError for an invalid argument or variable.
    """
    env = os.environ if environ is None else environ
    if (rank is None) != (size is None):
        raise ConfigError(
            f"group_rank={rank} and group_size={size} must be used together: pass both, or neither"
        )
    if rank is None or size is None:
        # An agent of release 0.10 sets this under `--job-ranks`, where RANK covers all groups.
        if env.get("EVERSTEP_GROUP_SIZE"):
            refuse("--job-ranks")
        if not (env.get("RANK") and env.get("WORLD_SIZE")):
            return GroupSettings()
        rank = count_in(env, "RANK")
        size = count_in(env, "WORLD_SIZE")
    store = None
    has_agent_store = env.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    if has_agent_store and env.get("MASTER_ADDR") and env.get("MASTER_PORT"):
        store = (
            addresses.HOST.parse(env["MASTER_ADDR"], "MASTER_ADDR"),
            count_in(env, "MASTER_PORT"),
        )
    return GroupSettings(
        rank=rank,
        size=size,
        store=store,
        # All ranks must compute the same namespace, so it cannot include torchrun's restart count.
        # Each node's agent counts only its own failures, and the counts would differ.
        namespace=env.get("TORCHELASTIC_RUN_ID", ""),
    )


def job_token(
    token: bytes | None = None,
    token_file: str | Path | None = None,
    environ: Mapping[str, str] | None = None,
) -> bytes | None:
    """Return the job token, the secret that a job's processes share, or None if there is none.

    The order of precedence is: `token`, `token_file`, EVERSTEP_TOKEN_FILE, EVERSTEP_TOKEN. Raises
    ConfigError if the token file is unusable, or the token that was read has the wrong length.
    """
    env = os.environ if environ is None else environ
    if token is not None:
        return token
    path = token_path(token_file, env)
    if path is not None:
        return read_token_file(path)
    text = spelling.unquoted(env.get("EVERSTEP_TOKEN", ""))
    return token_in(os.fsencode(text), "EVERSTEP_TOKEN") if text else None


def token_path(token_file: str | Path | None, environ: Mapping[str, str]) -> Path | None:
    """Return the given token file, or else that of EVERSTEP_TOKEN_FILE, or else None."""
    if token_file is None:
        token_file = spelling.variable(environ, "EVERSTEP_TOKEN_FILE")
    return path_of(token_file) if token_file else None


def named_lighthouse(address: str | None) -> str:
    """Return the lighthouse that the argument or else the environment names, as typed, or ""."""
    variable = spelling.variable_or_torchfts(os.environ, "EVERSTEP_LIGHTHOUSE")
    return address or spelling.variable(os.environ, variable)


def named_job(job_id: str | None) -> str | None:
    """Return `job_id` if it is given, else the value of EVERSTEP_JOB_ID, else None."""
    return job_id or name_in(os.environ, "EVERSTEP_JOB_ID") or None


def state_home() -> Path:
    """Return the folder for this user's lasting state. Raises RuntimeError if there is no home."""
    given = Path(os.environ.get("XDG_STATE_HOME", ""))
    return given if given.is_absolute() else Path.home() / ".local" / "state"


# ---- single values


def path_of(path: str | os.PathLike[str]) -> Path:
    """Return the path without stray quotes and blanks, and with `~` expanded."""
    return Path(spelling.path(os.fspath(path)))


def count_in(env: Mapping[str, str], variable: str) -> int:
    """Return the variable as a count, or 0 if it is not set. Raises ConfigError for other text."""
    return spelling.COUNT.parse(spelling.variable(env, variable) or "0", variable)


def name_in(env: Mapping[str, str], variable: str) -> str:
    """Return the variable's value, parsed as a name, or "" if the variable is not set."""
    return spelling.NAME.parse(spelling.variable(env, variable), variable)


def _flag_in(env: Mapping[str, str], variable: str, default: str) -> bool:
    return spelling.FLAG.parse(spelling.variable(env, variable) or default, variable)
