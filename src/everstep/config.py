"""Settings of a trainer and of a lighthouse: explicit arguments first, then the environment, then the default.

Every wrong value is a ConfigError that names the argument or variable, the value, and what to do. Nothing else in the
package reads the environment, and nothing writes it, but for what `worker_environment` does in a worker's interpreter.
docs/api.md explains every variable.
"""

import contextlib
import dataclasses
import ipaddress
import math
import os
import socket
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from everstep.core.types import JOB_ID_CHARS_MAX, REPLICA_ID_CHARS_MAX
from everstep.errors import ConfigError

LIGHTHOUSE_PORT = 29520
TOKEN_BYTES_MIN = 8
TOKEN_BYTES_MAX = 4096
REPLICA_GROUPS_MAX = 100_000
GROUP_RANKS_MAX = 10_000
WORKER_CHARS_MAX = 128


@dataclasses.dataclass(frozen=True, kw_only=True)
class GroupSettings:
    """This process among the ranks of its replica group. Rank 0 is the leader.

    The leader publishes its address under a key of `namespace`, in torchrun's store (`store`) or in that of the
    script's own process group.
    """

    rank: int = 0
    size: int = 1
    store: tuple[str, int] | None = None
    namespace: str = ""

    def __post_init__(self) -> None:
        check_count("group_size (WORLD_SIZE)", self.size, 1, GROUP_RANKS_MAX)
        check_count("group_rank (RANK)", self.rank, 0, self.size - 1)


@dataclasses.dataclass(frozen=True, kw_only=True)
class ManagerSettings:
    """Settings of a trainer. `lighthouse` is as in `lighthouse_url`; None: train alone, without network."""

    lighthouse: str | None = None
    job_id: str = "default"
    token: bytes | None = dataclasses.field(default=None, repr=False)
    tls_ca: Path | None = None
    replica_group_id: str = "0"
    replica_groups: int = 0  # 0: not known
    min_replicas: int = 1
    connect_timeout_s: float = 30.0
    collective_timeout_s: float = 300.0
    drain_grace_s: float = 20.0
    proactive_recovery: bool = True
    backend: str = "gloo"
    recovery_transport: object = "http"  # or an object that is one (train/transports.py)
    # TORCH_*
    nccl_environment: Mapping[str, str] = dataclasses.field(default_factory=dict, repr=False)
    group: GroupSettings = dataclasses.field(default_factory=GroupSettings)
    worker: str = ""  # the token that its agent gave this process; "": no agent
    steps_file: str = ""  # where that agent reads how many steps it has committed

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
        check_name("EVERSTEP_WORKER", self.worker or "none", WORKER_CHARS_MAX)
        check_count(
            "replica_groups (NUM_REPLICA_GROUPS)", self.replica_groups, 0, REPLICA_GROUPS_MAX
        )
        check_count("min_replicas", self.min_replicas, 1, REPLICA_GROUPS_MAX)
        if 0 < self.replica_groups < self.min_replicas:
            raise ConfigError(
                f"min_replicas={self.min_replicas} is above the number of replica groups, {self.replica_groups}: no "
                "step would ever commit; lower min_replicas or raise NUM_REPLICA_GROUPS"
            )


@dataclasses.dataclass(frozen=True, kw_only=True)
class LighthouseSettings:
    """Settings of a lighthouse. Durations are in seconds; port 0 takes any free one."""

    bind: str = "127.0.0.1"
    port: int = LIGHTHOUSE_PORT
    min_replicas: int = 1
    join_timeout_s: float = 10.0
    heartbeat_timeout_s: float = 2.0
    link_grace_s: float = 0.02
    node_timeout_s: float = 6.0  # of silence, until a node is held to be dead
    stuck_timeout_s: float | None = None  # None: learned from each job's steps
    stuck_floor_s: float = 10.0  # the least that is learned
    stuck_initial_s: float = 300.0  # for the first steps of a process
    # without it, or `state`, the lighthouse's memory ends with its process
    state_dir: Path | None = None
    # etcd://HOST:PORT/PREFIX: remember jobs there, and stand by while another lighthouse does
    state: str = ""
    token: bytes | None = dataclasses.field(default=None, repr=False)
    tls_cert: Path | None = None
    tls_key: Path | None = None
    jobs: tuple[str, ...] = ()  # the only jobs that are served; (): any
    jobs_max: int = 1000
    events_kept_max: int = 4096  # of each job, for readers that come late or fall behind

    def __post_init__(self) -> None:
        check_count("port", self.port, 0, 65535)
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
                "--state and --state-dir are two places to remember jobs in: give one of them"
            )
        if not self.bind:
            raise ConfigError("bind is empty: give an address, 127.0.0.1 or 0.0.0.0, say")
        if self.token is None and not is_loopback(self.bind):
            raise ConfigError(
                f"bind={self.bind} opens the lighthouse to the network, and there is no job token: give --token-file "
                "(EVERSTEP_TOKEN_FILE), or bind 127.0.0.1"
            )
        if (self.tls_cert is None) != (self.tls_key is None):
            raise ConfigError("--tls-cert and --tls-key belong together: give both, or neither")

    @property
    def heartbeat_interval_s(self) -> float:
        return self.heartbeat_timeout_s / 4


# Torch's NCCL watchdog ends the process when a peer dies, unless it finds these when a process group is made. torchrun
# sets the first to 1 for every job, so what stands there is nobody's wish.
#
# With more ranks than the third says (128 by default), several of them make an id for NCCL each. Everstep tells the
# others the id of rank 0 alone.
NCCL_VARIABLES = {
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    "TORCH_NCCL_RANKS_PER_ROOT": "4096",
}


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
    """Settings from these arguments or, where they are None, from the environment. Raises ConfigError.

    `others`: fields of ManagerSettings that no variable is for.
    """
    env = os.environ if environ is None else environ
    if others.get("backend") == "nccl" and environ is None:
        os.environ.update(NCCL_VARIABLES)
    address = lighthouse if lighthouse is not None else env.get("EVERSTEP_LIGHTHOUSE") or None
    named = "lighthouse" if lighthouse is not None else "EVERSTEP_LIGHTHOUSE"
    authorities = tls_ca if tls_ca is not None else env.get("EVERSTEP_TLS_CA")
    if address is None and env.get("TORCHFT_LIGHTHOUSE"):
        raise ConfigError(
            f"TORCHFT_LIGHTHOUSE={env['TORCHFT_LIGHTHOUSE']} is the address of torchft's lighthouse: start `everstep "
            "lighthouse`, and set EVERSTEP_LIGHTHOUSE"
        )
    group = (
        str(replica_group_id) if replica_group_id is not None else env.get("REPLICA_GROUP_ID", "")
    )
    if address is not None and not group:
        raise ConfigError(
            "this replica group has no name: set REPLICA_GROUP_ID (0, 1, 2, …), or pass replica_group_id"
        )
    return ManagerSettings(
        lighthouse=lighthouse_url(address, named) if address is not None else None,
        job_id=job_id if job_id is not None else env.get("EVERSTEP_JOB_ID") or "default",
        token=job_token(token, token_file, env),
        tls_ca=Path(authorities) if authorities else None,
        replica_group_id=group or "0",
        replica_groups=replica_groups
        if replica_groups is not None
        else count_in(env, "NUM_REPLICA_GROUPS"),
        nccl_environment={name: value for name, value in env.items() if name.startswith("TORCH_")},
        proactive_recovery=(
            proactive_recovery
            if proactive_recovery is not None
            else _flag_in(env, "EVERSTEP_PROACTIVE_RECOVERY", "1")
        ),
        group=own_group(group_rank, group_size, env),
        worker=env.get("EVERSTEP_WORKER", ""),
        steps_file=env.get("EVERSTEP_STEPS_FILE", ""),
        **others,
    )


def own_group(
    rank: int | None = None, size: int | None = None, environ: Mapping[str, str] | None = None
) -> GroupSettings:
    """This process among the ranks that were started together. Raises ConfigError."""
    env = os.environ if environ is None else environ
    if (rank is None) != (size is None):
        raise ConfigError(
            f"group_rank={rank} and group_size={size} belong together: give both, or neither"
        )
    if rank is None or size is None:
        if not (env.get("RANK") and env.get("WORLD_SIZE")):
            return GroupSettings()
        rank, size = count_in(env, "RANK"), count_in(env, "WORLD_SIZE")
    store = None
    if (
        env.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
        and env.get("MASTER_ADDR")
        and env.get("MASTER_PORT")
    ):
        store = env["MASTER_ADDR"], count_in(env, "MASTER_PORT")
    return GroupSettings(
        rank=rank,
        size=size,
        store=store,
        # Not the restart count: the agents of several nodes count differently, as each counts only failures of its own.
        namespace=env.get("TORCHELASTIC_RUN_ID", ""),
    )


def job_token(
    token: bytes | None = None,
    token_file: str | Path | None = None,
    environ: Mapping[str, str] | None = None,
) -> bytes | None:
    """The job token: the argument, else from the given file, EVERSTEP_TOKEN_FILE or EVERSTEP_TOKEN; else None."""
    env = os.environ if environ is None else environ
    if token is not None:
        return token
    path = token_file if token_file is not None else env.get("EVERSTEP_TOKEN_FILE")
    if path:
        return read_token_file(Path(path))
    text = env.get("EVERSTEP_TOKEN", "").strip()
    if not text:
        return None
    found = os.fsencode(text)  # the very bytes that were set, UTF-8 or not
    check_token("EVERSTEP_TOKEN", found)
    return found


def read_token_file(path: Path) -> bytes:
    """The token, without surrounding blanks. Raises ConfigError if other users can read the file."""
    try:
        with path.open("rb") as file:
            mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode)
            content = file.read(TOKEN_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError(f"token file {path} cannot be read: {error.strerror}") from error
    if mode & 0o077:
        raise ConfigError(
            f"token file {path} has mode {mode:04o}, so others can read it: chmod 600 {path}"
        )
    token = content.strip()
    check_token(f"token file {path}", token)
    return token


def lighthouse_url(address: str, name: str = "lighthouse") -> str:
    """Turn `host:port` or an http(s) URL into a URL without a final slash; a comma separates several.

    `name` is for the error.
    """
    return ",".join(dict.fromkeys(_one_lighthouse_url(each, name) for each in address.split(",")))


def _one_lighthouse_url(address: str, name: str) -> str:
    text = address.strip()
    try:
        parts = urlsplit(text if "://" in text else f"http://{text}")
        port = parts.port if parts.port is not None or "://" in text else LIGHTHOUSE_PORT
    except ValueError:
        parts, port = urlsplit(""), 0
    is_plain = (
        parts.username is None
        and not parts.query
        and not parts.fragment
        and not any(c.isspace() for c in text)
    )
    if parts.scheme not in ("http", "https") or not parts.hostname or port == 0 or not is_plain:
        raise ConfigError(
            f"{name}={address!r} is no address of a lighthouse; give host:port or http://host:port"
        )
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    return (
        f"{parts.scheme}://{host}{f':{port}' if port is not None else ''}{parts.path.rstrip('/')}"
    )


def is_ipv6(host: str) -> bool:
    """Whether this is an IPv6 address, or a name that has no other."""
    with contextlib.suppress(OSError):
        return {found[0] for found in socket.getaddrinfo(host, None)} == {socket.AF_INET6}
    return ":" in host


def is_loopback(host: str) -> bool:
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


# ---- checks, for settings here and for arguments elsewhere


def check_duration(name: str, value: object) -> None:
    """Finite and above zero, in seconds."""
    if (
        isinstance(value, bool)
        or not isinstance(value, (int, float))
        or not math.isfinite(value)
        or value <= 0
    ):
        raise ConfigError(f"{name}={value!r} is no duration: give seconds, a finite number above 0")


def check_flag(name: str, value: object) -> None:
    """Accept only True and False: the text "no" would count as true."""
    if not isinstance(value, bool):
        raise ConfigError(f"{name}={value!r} must be True or False")


def check_count(name: str, value: object, lowest: int, highest: int) -> None:
    if not isinstance(value, int) or isinstance(value, bool) or not lowest <= value <= highest:
        raise ConfigError(f"{name}={value!r} must be a whole number from {lowest} to {highest}")


def check_job_id(name: str, value: str) -> None:
    check_name(f"{name} (EVERSTEP_JOB_ID)", value, JOB_ID_CHARS_MAX)


def check_token(name: str, token: bytes | None) -> None:
    """The error message never contains the value."""
    if token is not None and not TOKEN_BYTES_MIN <= len(token) <= TOKEN_BYTES_MAX:
        raise ConfigError(
            f"{name} has {len(token)} bytes; a job token has {TOKEN_BYTES_MIN} to {TOKEN_BYTES_MAX}. Make one with: "
            "(umask 077; head -c 32 /dev/urandom | base64 > token)"
        )


def check_name(name: str, value: str, chars_max: int) -> None:
    if not 0 < len(value) <= chars_max or not value.isprintable() or value != value.strip():
        raise ConfigError(
            f"{name}={value[:chars_max]!r} must have 1 to {chars_max} printable characters"
        )


def count_in(env: Mapping[str, str], variable: str) -> int:
    """The whole number there; 0 where there is none."""
    text = env.get(variable, "")
    if not text:
        return 0
    if not text.isascii() or not text.isdigit():
        raise ConfigError(f"{variable}={text!r} must be a whole number")
    return int(text[:12])


def _flag_in(env: Mapping[str, str], variable: str, default: str) -> bool:
    text = env.get(variable, "").strip().lower() or default
    if text not in ("0", "1", "true", "false", "yes", "no", "on", "off"):
        raise ConfigError(f"{variable}={text!r} must be 1 or 0")
    return text in ("1", "true", "yes", "on")
