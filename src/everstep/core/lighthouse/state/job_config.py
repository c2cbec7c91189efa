"""The settings of one job at its lighthouse.

The server fills them in (lighthouse/job.py). They include the job's random ids and what the wall
clock shows, since the state machine has neither randomness nor a clock.
"""

import dataclasses


@dataclasses.dataclass(frozen=True, kw_only=True)
class JobConfig:
    """What a LighthouseMachine is started with. Durations are in seconds."""

    job_id: str
    # A random id for the job's record. It is used only if the journal has no record yet.
    record_id: str
    # A random prefix for the names of new histories.
    history: str
    # This lighthouse's address, as it appears in the commands suggested to the operator.
    address: str = ""
    # The Unix time at which `now` was 0. It converts `now` to the time of day in messages.
    unix_time_at_zero: float = 0.0
    min_replicas: int = 1
    # How long the job's start waits for groups that have not connected yet.
    join_timeout_s: float = 10.0
    heartbeat_interval_s: float = 0.5
    heartbeat_timeout_s: float = 2.0
    # A member whose link has closed is suspected unless it connects again within this time.
    link_grace_s: float = 0.02
    # A member that has left on purpose is suspected only after this time, unless the others notice
    # sooner that it is gone. At the end of the training all members leave at about the same moment,
    # and this delay avoids a failure round.
    leave_grace_s: float = 0.2
    # How long a member may keep the others waiting (progress.py). With None the limit is learned.
    stuck_timeout_s: float | None = None
    # The lower bound of the learned limit.
    stuck_floor_s: float = 10.0
    # The lower bound of the limit in special cases, such as a member's first steps.
    stuck_initial_s: float = 300.0
    # When a stuck member is killed. With None that follows from its limit
    # (core/hangs/grace_period.py).
    stuck_kill_timeout_s: float | None = None
    # Two proposals are at least `proposal_pause_s * number of members` apart. Groups that arrive in
    # between share the next proposal.
    proposal_pause_s: float = 1e-4
    # How long a member that cannot connect to the others is kept out the first time
    # (broken_paths.py, failed_builds.py).
    path_pause_s: float = 10.0
    # The seconds since a fixed date, by the wall clock. A restarted lighthouse takes an epoch above
    # this number, so that its ids are new even if its record is old or lost.
    ids_above: int = 0
    # After an outage or a restart of the lighthouse, members have this long to connect again.
    reconnect_timeout_s: float = 10.0
    # The shorter timeout for a member that others report as dead. It must be at least the longest
    # pause between a member's tries to reconnect.
    suspect_reconnect_timeout_s: float = 2.5
    # The file that has the job's token, for the commands that people are told to run.
    token_file: str = ""

    @property
    def options(self) -> dict[str, object]:
        """The options with which a command reaches this lighthouse."""
        return {"lighthouse": self.address, "token_file": self.token_file}
