"""What exists only while a Manager runs: its connection to the job, and what makes its steps."""

import contextlib
import dataclasses
import secrets

from everstep.core.member.learners import NCCL_REENTRY_S
from everstep.core.member.replica_config import ReplicaConfig
from everstep.replica_groups.engine.joining.recovering import Recovery
from everstep.replica_groups.engine.member.group_runtime import make_runtime
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.replica_groups.engine.step.stepper import Stepper
from everstep.replica_groups.recovery.http_transport import HttpTransport
from everstep.settings.config import ManagerSettings


@dataclasses.dataclass(frozen=True)
class Session:
    """The settings, connection and Stepper of a running Manager.

    It is in use from `Engine.start` to `Engine.end`. A Manager that starts again gets a new one.
    """

    settings: ManagerSettings
    runtime: MemberRuntime
    recovery: Recovery
    stepper: Stepper
    # This undoes what the running Manager has changed in torch.
    at_end: contextlib.ExitStack = dataclasses.field(default_factory=contextlib.ExitStack)

    @property
    def can_catch_up(self) -> bool:
        """Whether groups can catch up. Only HttpTransport can serve a state during training."""
        return self.runtime.has_lighthouse and type(self.runtime.transport) is HttpTransport

    @property
    def finds_itself_evicted(self) -> bool:
        """Whether this group is between two steps and evicted, even if no vote has said so yet.

        In a group of several ranks this is always False. The ranks would notice the eviction at
        different times, so they all learn of it from `decide` instead.
        """
        return self.runtime.group_size == 1 and self.stepper.is_evicted


def connect(
    settings: ManagerSettings,
    host: str | None,
    *,
    init_sync: bool,
    start_step: int,
    held_number: int | None,
) -> MemberRuntime:
    """Open this process's servers and its link to the lighthouse. The group joins only later.

    `held_number` is the group's number in the job, if the script has been given one already.
    """
    # This is what the others lose if a group that is catching up leaves and enters again. With
    # NCCL, each of the two makes them build a new communicator.
    reentry_s = NCCL_REENTRY_S if settings.backend == "nccl" else 0.0
    config = ReplicaConfig(
        replica_id=settings.replica_group_id,
        nonce=secrets.token_hex(8),
        expected_replicas=settings.replica_groups,
        groups_max=settings.groups_max,
        held_number=held_number,
        min_replicas=settings.min_replicas,
        init_sync=init_sync,
        start_step=start_step,
        proactive_recovery=settings.proactive_recovery,
        collective_timeout_s=settings.collective_timeout_s,
        reentry_s=min(reentry_s, settings.collective_timeout_s / 2),
        backend=settings.backend,
    )
    return make_runtime(settings, config, host).__enter__()
