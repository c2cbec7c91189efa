"""An *incident* is a failure, or a restart for another reason. group_tracker.py records them."""

import enum

import msgspec


class Reason(enum.StrEnum):
    """Why workers were started again. Programs rely on the values."""

    FAILURE = "failure"
    # These three are an operator's commands of the same names.
    RESTART = "restart"
    ROLLBACK = "rollback"
    NEW_HISTORY = "new-history"
    # The job has taken in further nodes.
    GROWTH = "growth"
    # A node has asked for a new round without reporting a failure, as after SIGTERM to a worker.
    REQUEST = "request"
    # The workers continue what an earlier job has stored. This is no incident.
    NEXT_JOB = "next-job"


_PLANNED = {
    Reason.RESTART: "an operator restarted {whom}",
    Reason.ROLLBACK: "an operator rolled the job back{to_step}",
    Reason.NEW_HISTORY: "an operator discarded the checkpoints",
    Reason.GROWTH: "the job grew",
    Reason.REQUEST: "the workers were restarted ({cause})",
}


class Incident(msgspec.Struct):
    """A group's failure and what followed it, or a planned restart."""

    at: float
    group: str
    cause: str
    reason: Reason = Reason.FAILURE
    # The job's incidents are numbered from 1.
    number: int = 0
    # How the other groups continued, such as "others went on after 40 ms, 0 steps lost".
    about_others: str = ""
    # What the group's agent does about the failure.
    agent_action: str = ""
    log: str = ""  # HOST:PATH
    # The worker's traceback, or else the end of its stderr.
    last_words: str = ""
    # Once an agent has reported the failure, this is the failed attempt's rendezvous round or "".
    reported_round: str | None = None
    # The seconds from the failure until the group trained again, or None if that is not known yet.
    back_after_s: float | None = None
    # The failure round after which the others continued, and how long they paused.
    round: str = ""
    pause_s: float | None = None
    is_node_lost: bool = False
    # This many of the lost nodes are known by name. `cause` then tells of the first.
    named_nodes: int = 0
    # The remaining fields are for jobs without replica groups (restarts.py). The incident has ended
    # one rendezvous round, and the workers were launched again in another.
    ended_round: str = ""
    next_round: str = ""
    # If the number of nodes has changed, these are the old and the new one.
    resize: tuple[int, int] | None = None
    # In any mode, the step from which the workers have resumed.
    resumed_at: int | None = None

    @property
    def is_planned(self) -> bool:
        return self.reason is not Reason.FAILURE

    @property
    def whole_cause(self) -> str:
        """The cause, followed by the number of further lost nodes if there are any."""
        more = self.named_nodes - 1
        return f"{self.cause}, and {more} more" if more > 0 else self.cause

    @property
    def sentence(self) -> str:
        """The incident in one line: what happened, how the others continued, and the latest news."""
        resize = ""
        if self.resize is not None:
            resize = "resized from {:,} to {:,} nodes".format(*self.resize)
        if self.is_planned:
            what = _PLANNED[self.reason].format(
                whom=f"group {self.group}" if self.group else "the workers",
                to_step="" if self.resumed_at is None else f" to step {self.resumed_at:,}",
                cause=self.cause,
            )
            return "; ".join(filter(None, (what, resize)))
        who = f"group {self.group}" if self.group else "a worker"
        failed = f"{who} failed: {self.whole_cause or 'cause unknown'}"
        if self.named_nodes and not self.group:
            # Without replica groups, the cause already says which node was lost.
            failed = self.whole_cause
        afterwards = self.agent_action
        if self.back_after_s is not None:
            afterwards = f"back after {self.back_after_s:.1f} s"
        elif self.next_round:
            afterwards = "the workers were restarted"
        return "; ".join(filter(None, (failed, self.about_others, afterwards, resize)))
