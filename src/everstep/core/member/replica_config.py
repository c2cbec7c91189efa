"""The settings of a member's state machine (replica.py), which its own process gives to it."""

import dataclasses


@dataclasses.dataclass(frozen=True, kw_only=True)
class ReplicaConfig:
    """The settings of a member's machine. It passes most of them on in Hello (core/messages.py)."""

    replica_id: str
    # A random name of this process.
    nonce: str
    # The addresses of this member's store, and of the server from which joiners fetch its state.
    store: str = ""
    recovery: str = ""
    expected_replicas: int = 0
    # The most groups that the job may have, or 0 if that is not known.
    groups_max: int = 0
    # The group's number in the job, if the script has been given one already.
    held_number: int | None = None
    min_replicas: int = 1
    init_sync: bool = True
    start_step: int = 0
    needs_initial_donor: bool = False
    # Whether the lighthouse's Notice of a failure aborts the running collectives
    # (EVERSTEP_PROACTIVE_RECOVERY). If False, the member waits until they fail by themselves.
    proactive_recovery: bool = True
    # The names that the agents gave to the group's processes, by rank.
    workers: tuple[str, ...] = ()
    # The script's file name, and the releases of Everstep that the group's ranks run.
    script: str = ""
    releases: tuple[str, ...] = ()
    # A digest of the script's path and arguments.
    command: str = ""
    # The Manager's `drain_grace_s`. When the job's last group is asked to leave, the lighthouse
    # derives from this how long the group waits for a joiner to fetch the state.
    drain_grace_s: float = 0.0
    # A collective that takes longer than this counts as failed, even if no failure was reported.
    collective_timeout_s: float = 300.0
    # How long the others pause in all if this group drops out and joins again (learners.py).
    reentry_s: float = 0.0
    # The backend over which the groups reduce, "gloo" or "nccl".
    backend: str = ""
