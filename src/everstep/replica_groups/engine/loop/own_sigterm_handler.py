"""Follows a script that handles SIGTERM itself, and so keeps its group from being drained.

Such a handler usually sets a flag, which the script all-reduces. All ranks then save and leave
their loop, so one node's SIGTERM, its preemption *notice*, ends the whole job. The other groups
must not take that for the end of the training. So the group that has the notice tells all members,
through the lighthouse, before its script can tell them.
"""

from everstep.core.member.replica_events import AskToLeave
from everstep.monitor import agent_notes, saves
from everstep.replica_groups.engine.loop.listeners import DecidedStep, Listener, Order
from everstep.replica_groups.engine.member.drain_on_sigterm import is_handled_by_script
from everstep.replica_groups.engine.member.view import MemberView
from everstep.replica_groups.engine.participant import Participant

# This is the longest wait for the lighthouse to pass a notice on. It delays the script's own save,
# and so must be short against any notice, however many nodes there are.
PASS_ON_TIMEOUT_S = 2.0

_HAS_HANDLER = (
    "the script has its own SIGTERM handler. If that handler stops all ranks, the preemption of "
    "one node ends the whole job. Remove the handler: that node then leaves after its step, the "
    "others keep training, and an es.Checkpointer saves if all nodes are stopped. To keep it "
    "without this warning, pass drain_on_sigterm=False when you create the Manager"
)
_ENDS_EARLY = (
    "the script left its loop early after group {group} got SIGTERM, which the script handles "
    "itself. The training is not finished"
)


class OwnSigtermHandler(Listener):
    """Warns of the handler, and passes a notice on. Only the training thread calls it."""

    order = Order.REPORTS

    def __init__(self, participant: Participant, *, may_warn: bool) -> None:
        self._participant = participant
        self._may_warn = may_warn
        self._has_passed_on = False

    def step_decided(self, step: DecidedStep) -> None:
        """Warn of the handler. A trainer's is gone by now, since its integration replaces it."""
        if not self._may_warn or not step.result.committed:
            return
        self._may_warn = False
        participant = self._participant
        if is_handled_by_script() and participant.has_other_groups() and participant.is_main():
            participant.session.runtime.log.warning(_HAS_HANDLER)

    def pass_notice_on(self) -> None:
        """Tell all members that this group's agent has sent SIGTERM, and wait until they know."""
        runtime = self._participant.session.runtime
        if self._has_passed_on or not is_handled_by_script():
            return
        self._has_passed_on = True
        # A follower has no link. Its leader may be in the reduction already, but still sends heartbeats.
        if runtime.group_rank == 0:
            if not runtime.lighthouse_target():
                return
            runtime.send_heartbeat()
        runtime.wait_until(self._do_all_know, PASS_ON_TIMEOUT_S)

    def _do_all_know(self, view: MemberView) -> bool:
        return view.is_preemption_known_to_all and self._participant.has_preempted_member(view)

    def script_ends_early(self) -> None:
        """Leave as a drained group does, if a member's SIGTERM may have ended the script."""
        runtime = self._participant.session.runtime
        # `view.preempted` is the member whose notice the lighthouse has passed on last. That notice
        # explains the script's end only if the member is still in the quorum, or took part in the
        # latest step (`has_preempted_member`).
        view = runtime.view()
        if (
            view.preempted is None
            or view.is_departing
            or not self._participant.has_preempted_member(view)
        ):
            return
        runtime.feed(AskToLeave(grace_s=0.0))
        # Until its leader has answered, a follower would report that the training has ended.
        runtime.wait_until(lambda it: it.is_departing, PASS_ON_TIMEOUT_S)
        why = _ENDS_EARLY.format(group=view.preempted.replica_id)
        # An agent that has sent the signal itself knows why, and may be about to restart the group.
        if not saves.has_agent_signalled() and not agent_notes.note_unfinished(why):
            runtime.log.warning("%s", why)
